#!/usr/bin/env bash
# Runs JSON clients against Decklog: etcd3gw and tooz, the clients of OpenStack, and Patroni. Patroni controls two
# PostgreSQL servers, which lose their leader and their store.
#
#   tests/clients/json_clients.sh BINARY [v2]
#
# With `v2`, the clients are python-etcd and Patroni's `etcd:` section, which use the v2 API.
#
# Needs root, because PostgreSQL must run as another user. All servers listen on loopback only.
set -euo pipefail
# shellcheck source=tests/support/members.sh
. "$(dirname "$0")/../support/members.sh"
binary=$(realpath "${1:?usage: tests/clients/json_clients.sh BINARY [v2]}")
section=etcd3 flags=()
[[ ${2:-} != v2 ]] || section=etcd flags=(--enable-v2)
[[ $(id -u) == 0 ]] || skip "etcd3gw, tooz and Patroni: root is required"
"$root/tests/support/fetch.sh" basics json-clients postgresql
# shellcheck source=tests/clients/postgres.sh
. "$root/tests/clients/postgres.sh"
use_python_packages "$DECKLOG_PEERS/python"

start_store() {
  start_member one "$binary" "${flags[@]}"
  wait_for 30 "$binary" health --endpoint "${client_url[one]}"
}
start_store
port=${client_url[one]##*:}

[[ $section != etcd ]] || /usr/bin/python3 - "$port" <<'PYTHON'
import sys, threading
import etcd

client = etcd.Client(host="127.0.0.1", port=int(sys.argv[1]), allow_reconnect=True)
assert client.machines == [client.base_uri] and client.leader["name"] == "one"
client.write("/dir/key", "value", ttl=100)
assert client.read("/dir/key").ttl > 90 and client.refresh("/dir/key", 1000).ttl > 900
swapped = client.test_and_set("/dir/key", "new", "value")
threading.Timer(0.1, client.delete, ("/dir/key",)).start()
assert client.watch("/dir", index=swapped.modifiedIndex + 1, recursive=True).action == "delete"
assert "/dir/key" not in client
for value in "abc":
    client.write("/queue", value, append=True)
assert [node.value for node in client.read("/queue", sorted=True).leaves] == list("abc")
lock, same = etcd.Lock(client, "name"), etcd.Lock(client, "name")
assert lock.acquire() and not same.acquire(blocking=False)
lock.release()
assert same.acquire()
print("python-etcd: TTL, swaps, waits, in-order keys and locks")
PYTHON

[[ $section != etcd3 ]] || /usr/bin/python3 - "$port" <<'PYTHON'
import sys, threading
import etcd3gw
from tooz import coordination

port = int(sys.argv[1])
client = etcd3gw.client(host="127.0.0.1", port=port, api_path="/v3/")
assert client.status()["version"].startswith("3.")
assert client.get("missing") == []
lease = client.lease(ttl=100)
assert client.put("key", "value", lease) and client.get("key") == [b"value"]
assert lease.refresh() > 90 and lease.ttl() > 90 and lease.keys() == [b"key"]
assert client.create("key", "other") is False and client.replace("key", "value", "new") is True
events, cancel = client.watch("key")
threading.Timer(0.1, client.put, ("key", "newer")).start()
assert next(events)["kv"]["value"] == b"newer"
cancel()
assert [value for value, _ in client.get_prefix("k")] == [b"newer"]
with client.lock("name", ttl=10) as lock:
    assert lock.is_acquired()
assert client.delete("key") and lease.revoke()
print("etcd3gw: puts, leases, watches, transactions and locks")

members = [coordination.get_coordinator(f"etcd3+http://127.0.0.1:{port}", name) for name in (b"a", b"b")]
for member in members:
    member.start(start_heart=True)
members[0].create_group(b"group").get()
for member in members:
    member.join_group(b"group", b"capabilities").get()
assert members[1].get_members(b"group").get() == {b"a", b"b"}
lock, same = (member.get_lock(b"lock") for member in members)
assert lock.acquire() and not same.acquire(blocking=False)
assert lock.release() and same.acquire() and same.release()
members[0].leave_group(b"group").get()
assert members[1].get_members(b"group").get() == {b"b"}
for member in members:
    member.stop()
print("tooz: groups and locks")
PYTHON

for node in a b; do
  configure_node "$node" <<YAML
$section: {host: "127.0.0.1:$port"}
bootstrap:
  dcs: {ttl: 20, loop_wait: 1, retry_timeout: 5, postgresql: {use_pg_rewind: true}}
  initdb: [{encoding: UTF8}, data-checksums]
YAML
done
is() { [[ $(sql "$1" "$2") == "$3" ]]; }
start_node a
wait_for 60 has_role a primary
start_node b
wait_for 60 has_role b replica
sql a "create table kept (number int); insert into kept values (1)" >/dev/null
wait_for 30 is b "select number from kept" 1
say "Patroni: a leads, and b follows"

patronictl switchover demo --leader a --candidate b --force >>patronictl.log
wait_for 60 has_role b primary
wait_for 60 has_role a replica
say "Patroni: after a switchover b leads, and a follows"

crash one
start_store
wait_for 60 has_role b primary
wait_for 30 sql b "insert into kept values (2)"
say "Patroni: the store was killed and has restarted"

pkill -KILL --parent "${pids[b]}" || true
crash b
wait_for 90 has_role a primary
wait_for 30 is a "select count(*) from kept" 2
say "Patroni: b was killed, and a leads with all its data"
