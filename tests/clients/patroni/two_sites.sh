#!/usr/bin/env bash
# The stories of patroni.sh with a member in a second site. All connections use TLS, and Patroni discovers the members.
# patroni.sh installs the programs, and then runs this script with its own arguments.
set -euo pipefail
# shellcheck source=tests/support/members.sh
. "$(dirname "$0")/../../support/members.sh"
# shellcheck source=tests/support/second_site.sh
. "$root/tests/support/second_site.sh"
binary=$1 story=$2 ttl=30
enter_namespaces "$@"
# shellcheck source=tests/clients/postgres.sh
. "$root/tests/clients/postgres.sh"
clean_up() { stop_nodes; unmount_disk; }

prepare_sites() {
  scheme=https patience=240
  certificate ca /CN=ca -addext keyUsage=keyCertSign
  certificate store /CN=store "${signed[@]}" -addext "subjectAltName=IP:$near,IP:$far"
  certificate patroni /O=databases "${signed[@]}"
  chmod a+r ./*.crt
  chown postgres patroni.key
  client_tls=(--cacert ca.crt --cert patroni.crt --key patroni.key)
  member_tls=(--{,peer-}{cert-file=store.crt,key-file=store.key,trusted-ca-file=ca.crt,client-cert-auth})
  connect_sites
}

# This changes if PostgreSQL restarts or is promoted again, or if the lease of the leader key expires.
primary_identity() {
  sql a 'select pg_postmaster_start_time(), left(pg_walfile_name(pg_current_wal_lsn()), 8)' &&
    ctl one get /service/demo/leader -w fields | grep -E '^"(CreateRevision|Lease)"'
}

start_primary() {
  configure_node a <<YAML
etcd3:
  hosts: "$(endpoints "${voters[@]}" | sed 's|https://||g')"
  protocol: https
  cacert: $work/ca.crt
  cert: $work/patroni.crt
  key: $work/patroni.key
bootstrap:
  dcs: {ttl: $ttl, loop_wait: 2, retry_timeout: 14}
  initdb: [no-sync]
YAML
  start_node a
  await a has_role a primary
  await a primary_identity
  sql a 'create table kept (second int)' >/dev/null
  identity=$(primary_identity)
  say "$story: $("$programs/patroni" --version) is primary"
}

# Lasts longer than Patroni's lease, and than the timeouts of a snapshot.
stays_primary() {
  local end=$((SECONDS + ttl + 5))
  while ((SECONDS < end)); do
    sql a "insert into kept values ($SECONDS)" >/dev/null || die "the database refuses writes"
    sleep 1
  done
  has_role a primary || die "Patroni is no longer primary"
  [[ $(primary_identity) == "$identity" ]] || die "the database has restarted, or has lost its leader key"
  # These two clients discover the members anew.
  [[ $(patronictl list) == *Leader* ]] || die "patronictl shows no leader"
  ctl one endpoint health --cluster >health.log 2>&1 || die "a listed endpoint is unhealthy"
}

# A client that never retries reads and writes at all voters, until `steering` ends.
start_client() {
  mkfifo steering
  start steering sh -c 'exec >steering; echo; exec sleep infinity'
  start client sh -c 'exec "$@" <steering >client.json' - "$binary" bench mixed --json --steered --rate 20 \
    --command-timeout 10s "${client_tls[@]}" --endpoints "$(endpoints "${voters[@]}")"
}
check_client() {
  kill -0 "${pids[client]}" || die "the client has ended early"
  stop steering
  wait "${pids[client]}" || die "the client has failed: $(<client.json)"
  check_load client.json
  say "$story: $(jq --raw-output '"none of \(.operations) requests failed; the slowest took \(.latency_us.max / 1000 | round) ms"' client.json)"
}

# An entry has up to one write of each client.
leave_standby_behind() {
  stop_cleanly standby
  put_keys 7000 3000 --clients 20
}

stage_frozen() { kill -STOP "${pids[standby]}"; }
stage_frozen_in_snapshot() { leave_standby_behind; freeze_in_snapshot; }
stage_full() { fill_disk; put_large_values; }
stage_full_in_snapshot() {
  stage_frozen_in_snapshot
  fill_disk
  : >standby.log
  kill -CONT "${pids[standby]}"
  await standby grep -Ei 'failed to receive a snapshot.*(space|full)' standby.log
}

survives() { # survives FAULT MAX_SNAPSHOTS
  local before drawn revision bytes began megabytes
  before=$(snapshots_begun)
  "stage_$1"
  revision=$(status_field one Revision) bytes=$(link_bytes) began=$SECONDS
  stays_primary
  megabytes=$((($(link_bytes) - bytes) / 1000000))
  # A leader may repeat 1 MB of entries for each heartbeat response. The 80 MB are for the large values, sent twice.
  ((megabytes <= 80 + 2 * (SECONDS - began))) || die "$1: the standby drew $megabytes MB in $((SECONDS - began)) s"
  [[ $1 != full ]] || check_full "$revision"
  drawn=$(($(snapshots_begun) - before))
  ((drawn <= $2)) || die "$1: the standby drew $drawn snapshots, but the limit is $2"
  free_disk
  kill -CONT "${pids[standby]}"
  await_standby
  say "$story: $1: the primary stayed, and the standby caught up; it drew $drawn snapshots and $megabytes MB"
}

hash_at() { ctl "$1" endpoint hashkv --rev "$2" -w json | jq --exit-status '.[0].HashKV.hash'; } # hash_at NAME REVISION

standby_story() {
  local term revision hash
  prepare_sites
  mount_disk 768
  # With this timeout, a busy machine causes no election. The voters' logs are short, so that a standby soon needs a snapshot.
  start_cluster "${voters[*]}" "$binary" --snapshot-catchup-entries 100 "${member_tls[@]}" --election-timeout 5000
  add_standby
  start_standby
  await_standby
  start_primary
  start_client
  term=$(status_field one RaftTerm)

  survives frozen 1
  survives frozen_in_snapshot 2
  # The pause after a failed snapshot doubles, from 1 s. Without it, there are dozens.
  survives full 8
  survives full_in_snapshot 8

  check_client
  ! grep -E ' (ERROR|CRITICAL):| - (ERROR|CRITICAL) - ' a.log patronictl.log || die "Patroni has logged errors"
  [[ $(status_field one RaftTerm) == "$term" ]] || die "the voters have held an election"
  [[ -z $(ctl one alarm list) ]] || die "an alarm is active"
  revision=$(status_field standby Revision)
  hash=$(hash_at one "$revision")
  [[ $(hash_at standby "$revision") == "$hash" ]] || die "the standby's hash differs"
  say "$story: no error in Patroni, no election, no alarm, and equal hashes"
}

start_voter() {
  local command=("$binary")
  [[ $1 != three ]] || command=("${in_second_site[@]}" "$binary" --avoid-leading)
  start_member "$1" "${command[@]}" "${member_tls[@]}" --initial-cluster "$(initial_cluster "${voters[@]}")"
}
make_three_lead() { find_leader "${voters[@]}" && ctl "$leader" move-leader "$(printf %x "$(status_field three MemberID)")"; }
# After an election that the story has not staged, `three` may be in its pause of ten minutes.
await_near_leader() { wait_for 660 find_leader one two; }

avoid_leading_story() {
  local name order=(three one two)
  prepare_sites
  place "$far" three
  for name in "${voters[@]}"; do start_voter "$name"; done
  await_member "${voters[@]}"
  start_primary
  await_near_leader

  # The near leader goes before its neighbour, so that each of them stops as the leader.
  [[ $leader == one ]] || order=(three two one)
  for name in "${order[@]}"; do
    stop_cleanly "$name"
    start_voter "$name"
    await_member "${voters[@]}"
    await_near_leader
    say "$story: $leader leads after the restart of $name"
  done

  # A near member may have won by chance so far. But only the flag ends this leadership.
  await three make_three_lead
  say "$story: three leads after move-leader"
  await_near_leader
  say "$story: three has handed over to $leader"
  stays_primary
  say "$story: the database has stayed primary, with the same lease"
}

case $story in
  standby) standby_story ;;
  avoid-leading) avoid_leading_story ;;
  *) die "there is no story '$story'" ;;
esac
