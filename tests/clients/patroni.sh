#!/usr/bin/env bash
# Moves the store of Patroni from etcd 3.5 to Decklog, with users and TLS, or disturbs it. PostgreSQL must stay primary.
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
# The other stories move nothing. They have three voters, and one member at a round trip of 100 ms:
#
#   standby           a standby freezes and its disk fills, also during a snapshot
#   avoid-leading     the distant voter has --avoid-leading, and all restart in turn
#
# Needs root, because PostgreSQL must run as another user. All servers listen on loopback, or in their own network.
set -euo pipefail
# shellcheck source=tests/support/members.sh
. "$(dirname "$0")/../support/members.sh"
binary=$(realpath --canonicalize-existing "${1:?usage: tests/clients/patroni.sh BINARY [STORY]}") story=${2:-}
# Patroni's default, in seconds. Its leader key ends after this time without a renewal.
ttl=30

[[ $(id -u) == 0 ]] || skip "Patroni through a move: root is required"
case $story in
  '') for story in paused jwt recent gateway standby avoid-leading; do "$0" "$binary" "$story"; done; exit ;;
  paused | jwt | recent | gateway | standby | avoid-leading) ;;
  *) echo "patroni.sh: there is no story '$story'" >&2; exit 2 ;;
esac
"$root/tests/support/fetch.sh" basics etcd patroni-system
if [[ $story == standby || $story == avoid-leading ]]; then exec "$root/tests/clients/patroni/two_sites.sh" "$binary" "$story"; fi
# shellcheck source=tests/clients/postgres.sh
. "$root/tests/clients/postgres.sh"

flags=()
if [[ $story == jwt || $story == gateway ]]; then
  openssl rand -hex 32 >token.key
  flags=(--auth-token 'jwt,sign-method=HS256,priv-key=token.key,ttl=1h')
elif [[ $story == recent ]]; then
  "$root/tests/support/fetch.sh" patroni-pypi
  use_python_packages "$DECKLOG_PEERS/table/patroni-pypi"
fi

declare client_port gateway_port dead_port
free_ports client_port gateway_port dead_port
client=https://127.0.0.1:$client_port
client_url[one]=$client

certificate ca /CN=ca -addext keyUsage=keyCertSign
certificate store /CN=store "${signed[@]}" -addext subjectAltName=IP:127.0.0.1
certificate root /CN=root "${signed[@]}"
certificate patroni /O=databases "${signed[@]}"
chmod a+r ./*.crt

ctl() { "$DECKLOG_PEERS/bin/etcdctl" --endpoints "$client" --cacert ca.crt --cert root.crt --key root.key --command-timeout 30s "$@"; }
start_store() { # start_store PROGRAM [FLAG...]
  start_member one "$@" "${flags[@]}" --cert-file store.crt --key-file store.key --trusted-ca-file ca.crt --client-cert-auth
  await one ctl endpoint health
}
start_store "$DECKLOG_PEERS/bin/etcd"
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
  rm -f gateway.log
  start gateway "$binary" gateway start --listen-addr "127.0.0.1:$gateway_port" --endpoints "127.0.0.1:$dead_port,$client"
  await gateway grep -q 'ready to proxy client requests' gateway.log
}
store_port=$client_port use_proxies=false
if [[ $story == gateway ]]; then
  store_port=$gateway_port use_proxies=true
  start_gateway
fi

configure_node a <<YAML
etcd3:
  host: "127.0.0.1:$store_port"
  use_proxies: $use_proxies
  protocol: https
  cacert: $work/ca.crt
  cert: $work/patroni.crt
  key: $work/patroni.key
  username: patroni
  password: secret
bootstrap:
  dcs: {ttl: $ttl, loop_wait: 2, retry_timeout: 14}
  initdb: [no-sync]
YAML
chown postgres patroni.key
start_patroni() {
  start_node a
  await a has_role a primary
}

start_patroni
sql a 'create table kept (second int)' >/dev/null
started=$(sql a 'select pg_postmaster_start_time()')
say "$story: $("$programs/patroni" --version) is primary on $("$DECKLOG_PEERS/bin/etcd" --version | sed -n 1p)"

if [[ $story == paused ]]; then
  patronictl pause --wait >/dev/null
  patience=30 stop a
fi
# A clean stop of etcd waits seven seconds for Patroni's watch, which would use up half of retry_timeout.
crash one
start_store "$binary" --take-over
say "$story: Decklog has taken over"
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
  sql a "insert into kept values ($SECONDS)" >/dev/null || die "the database refuses writes"
  sleep 1
done
has_role a primary || die "Patroni is no longer primary"
[[ $(sql a 'select pg_postmaster_start_time()') == "$started" ]] || die "Patroni has restarted the database"
[[ $(patronictl list) == *Leader* ]] || die "patronictl shows no leader"
say "$story: the database has stayed primary"
