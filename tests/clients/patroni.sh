#!/usr/bin/env bash
# Moves the store of Patroni from etcd 3.5 to Decklog, with users and TLS. PostgreSQL must stay primary.
#
#   tests/clients/patroni.sh BINARY [STORY]      without a story, all of them
#
# Patroni has a password, and a client certificate without a Common Name, as the JSON gateway demands. Before 4.1.1, it
# lists the members before its login. It also demotes its database when the store has forgotten its token, as etcd does
# at a restart, and Decklog at a move. The stories are the ways around that:
#
#   paused    Debian's Patroni is paused and stopped for the move, as docs/replacing-etcd.md says
#   jwt       Debian's Patroni keeps running, because a signed token stays valid
#   recent    Patroni 4.1.5 keeps running, and logs in again
#   gateway   like jwt, but Patroni knows only `decklog gateway`, whose first member is down and which restarts
#
# Needs root, because PostgreSQL must run as another user. Installs Patroni and PostgreSQL from Debian. etcd, and the
# recent Patroni from PyPI, go into $DECKLOG_PEERS, or else target/peers. All servers listen on loopback only.
set -euo pipefail
root=$(cd "$(dirname "$0")/../.." && pwd)
binary=$(realpath --canonicalize-existing "${1:?usage: tests/clients/patroni.sh BINARY [STORY]}") story=${2:-}
peers=$(realpath --canonicalize-missing "${DECKLOG_PEERS:-$root/target/peers}")
# Patroni's default, in seconds. Its leader key ends after this time without a renewal.
ttl=30

[[ $(id -u) == 0 ]] || { echo "SKIPPED Patroni through a move: root is required"; exit 0; }
case $story in
  '') for story in paused jwt recent gateway; do "$0" "$binary" "$story"; done; exit ;;
  paused | jwt | recent | gateway) ;;
  *) echo "patroni.sh: there is no story '$story'" >&2; exit 2 ;;
esac
missing=()
for package in patroni python3-etcd python3-pip postgresql openssl curl; do
  [[ $(dpkg-query --show --showformat '${db:Status-Status}' "$package" 2>/dev/null) == installed ]] || missing+=("$package")
done
if ((${#missing[@]} > 0)); then
  apt-get update -qq
  apt-get -o DPkg::Lock::Timeout=600 install -qq --yes --no-install-recommends "${missing[@]}" >/dev/null
fi
"$root/tests/peers.sh" "$peers" >/dev/null
postgres=$(dirname "$(compgen -G '/usr/lib/postgresql/*/bin/initdb' | tail -n 1)")

work=$(mktemp -d)
chmod 0755 "$work"
cd "$work"
declare -A pids
stop() { # stop NAME
  [[ -n ${pids[$1]:-} ]] || return 0
  kill "${pids[$1]}" 2>/dev/null || true
  timeout 30 tail --pid="${pids[$1]}" --sleep-interval=0.1 --follow /dev/null || kill -KILL "${pids[$1]}" || true
  wait "${pids[$1]}" 2>/dev/null || true
  unset "pids[$1]"
}
clean() {
  local status=$?
  trap - EXIT
  ((status == 0)) || tail -n 40 ./*.log >&2 || true
  stop patroni
  # A killed Patroni leaves its database running.
  runuser -u postgres -- "$postgres/pg_ctl" stop --pgdata node/data --mode immediate >/dev/null 2>&1 || true
  stop gateway
  stop store
  rm -rf "$work"
  exit "$status"
}
trap clean EXIT
trap 'exit 1' INT TERM
say() { printf '%4d s  %s: %s\n' "$SECONDS" "$story" "$*"; }
die() { echo "patroni.sh: $*" >&2; exit 1; }
wait_for() { # wait_for COMMAND...
  local deadline=$((SECONDS + 120))
  until "$@" >/dev/null 2>&1; do
    ((SECONDS < deadline)) || die "no success within 120 s: $*"
    sleep 0.2
  done
}

programs=/usr/bin flags=()
if [[ $story == jwt || $story == gateway ]]; then
  openssl rand -hex 32 >token.key
  flags=(--auth-token 'jwt,sign-method=HS256,priv-key=token.key,ttl=1h')
elif [[ $story == recent ]]; then
  [[ -e $peers/patroni/bin/patroni ]] || /usr/bin/python3 -m pip --quiet install --target "$peers/patroni" 'patroni[etcd3]==4.1.5'
  # The user postgres has no access to the project.
  cp -r "$peers/patroni" python
  export PYTHONPATH=$work/python
  programs=$work/python/bin
fi

read -r client_port peer_port sql_port rest_port gateway_port dead_port < <(/usr/bin/python3 -c '
import socket
sockets = [socket.socket() for _ in range(6)]
for s in sockets: s.bind(("127.0.0.1", 0))
print(*(s.getsockname()[1] for s in sockets))')
client=https://127.0.0.1:$client_port peer=http://127.0.0.1:$peer_port

certificate() { # certificate NAME SUBJECT OPTION...
  openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 1 -keyout "$1.key" -out "$1.crt" \
    -subj "${@:2}" 2>>openssl.log
}
signed=(-extensions usr_cert -CA ca.crt -CAkey ca.key)
certificate ca /CN=ca -addext keyUsage=keyCertSign
certificate store /CN=store "${signed[@]}" -addext subjectAltName=IP:127.0.0.1
certificate root /CN=root "${signed[@]}"
certificate patroni /O=databases "${signed[@]}"
chmod a+r ./*.crt

ctl() { "$peers/bin/etcdctl" --endpoints "$client" --cacert ca.crt --cert root.crt --key root.key --command-timeout 30s "$@"; }
start_store() { # start_store PROGRAM [FLAG...]
  "$@" "${flags[@]}" --name one --data-dir store --listen-client-urls "$client" --advertise-client-urls "$client" \
    --listen-peer-urls "$peer" --initial-advertise-peer-urls "$peer" --initial-cluster "one=$peer" \
    --cert-file store.crt --key-file store.key --trusted-ca-file ca.crt --client-cert-auth >store.log 2>&1 &
  pids[store]=$!
  wait_for ctl endpoint health
}
start_store "$peers/bin/etcd"
{
  ctl user add root --no-password
  ctl user grant-role root root
  ctl role add databases
  ctl role grant-permission databases readwrite /service/ --prefix
  ctl user add patroni:secret
  ctl user grant-role patroni databases
  ctl auth enable
} >/dev/null

start_gateway() {
  "$binary" gateway start --listen-addr "127.0.0.1:$gateway_port" --endpoints "127.0.0.1:$dead_port,$client" >gateway.log 2>&1 &
  pids[gateway]=$!
  wait_for grep -q 'ready to proxy client requests' gateway.log
}
store_port=$client_port use_proxies=false
if [[ $story == gateway ]]; then
  store_port=$gateway_port use_proxies=true
  start_gateway
fi

mkdir node
cat >patroni.yml <<YAML
scope: demo
name: a
restapi: {listen: "127.0.0.1:$rest_port", connect_address: "127.0.0.1:$rest_port"}
etcd3:
  host: "127.0.0.1:$store_port"
  use_proxies: $use_proxies
  protocol: https
  cacert: $work/ca.crt
  cert: $work/patroni.crt
  key: $work/patroni.key
  username: patroni
  password: secret
watchdog: {mode: "off"}
bootstrap:
  dcs: {ttl: $ttl, loop_wait: 2, retry_timeout: 14}
  initdb: [no-sync]
postgresql:
  listen: "127.0.0.1:$sql_port"
  connect_address: "127.0.0.1:$sql_port"
  data_dir: $work/node/data
  bin_dir: $postgres
  authentication: {superuser: {username: postgres, password: a}, replication: {username: replicator, password: b}}
  parameters: {unix_socket_directories: $work/node}
  pg_hba: ["host all all 127.0.0.1/32 trust", "host replication replicator 127.0.0.1/32 trust"]
YAML
chown postgres node patroni.key patroni.yml
start_patroni() {
  setpriv --reuid postgres --regid postgres --init-groups env HOME="$work/node" "$programs/patroni" patroni.yml >>patroni.log 2>&1 &
  pids[patroni]=$!
  wait_for is_primary
}
patronictl() { timeout 60 "$programs/patronictl" --config-file patroni.yml "$@" 2>>patronictl.log; }
is_primary() { curl --silent --fail --max-time 30 --output /dev/null "http://127.0.0.1:$rest_port/primary"; }
sql() { "$postgres/psql" --no-psqlrc --tuples-only --no-align --command "$1" "host=127.0.0.1 port=$sql_port user=postgres"; }

start_patroni
sql 'create table kept (second int)' >/dev/null
started=$(sql 'select pg_postmaster_start_time()')
say "$("$programs/patroni" --version) is primary on $("$peers/bin/etcd" --version | sed -n 1p)"

if [[ $story == paused ]]; then
  patronictl pause --wait >/dev/null
  stop patroni
fi
# A clean stop of etcd waits seven seconds for Patroni's watch, which would use up half of retry_timeout.
{ kill -KILL "${pids[store]}"; stop store; } 2>/dev/null
start_store "$binary" --take-over
say "Decklog has taken over"
if [[ $story == paused ]]; then
  start_patroni
  patronictl resume --wait >/dev/null
elif [[ $story == gateway ]]; then
  stop gateway
  start_gateway
fi

# The lease restarts with its full TTL, so only a longer time shows that Patroni renews it.
end=$((SECONDS + ttl + 10))
while ((SECONDS < end)); do
  sql "insert into kept values ($SECONDS)" >/dev/null || die "the database refuses writes"
  sleep 1
done
is_primary || die "Patroni is no longer primary"
[[ $(sql 'select pg_postmaster_start_time()') == "$started" ]] || die "Patroni has restarted the database"
[[ $(patronictl list) == *Leader* ]] || die "patronictl shows no leader"
say "the database has stayed primary"
