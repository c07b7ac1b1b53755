#!/usr/bin/env bash
# Upgrades running clusters of each release. `tests/system/released.rs` opens the data that the releases have left.
#
#   tests/upgrades.sh BINARY
#
# tests/peers.sh and tests/released.sh must have filled $DECKLOG_PEERS, or else target/peers. $DECKLOG_RELEASED may name
# another folder of released programs. The members listen on 127.0.0.1, at ports from 23900 to 23921.
set -euo pipefail
root=$(cd "$(dirname "$0")/.." && pwd)
new=$(realpath "${1:?usage: tests/upgrades.sh BINARY}")
peers=${DECKLOG_PEERS:-$root/target/peers}
work=$(mktemp -d)
old=$work/old pids=()
urls=(http://127.0.0.1:239{0,1,2}0) peer_urls=(http://127.0.0.1:239{0,1,2}1)
all=${urls[0]},${urls[1]},${urls[2]}
unset "${!ETCD@}"

kill_all() { { kill -KILL "${pids[@]}"; wait; } 2>/dev/null || true; pids=(); }
trap '(($? == 0)) || tail -n 5 "$work"/*.log >&2 || true; kill_all; rm -rf "$work"' EXIT
die() { echo "upgrades.sh: $commit: $*" >&2; exit 1; }
ctl() { "$peers/bin/etcdctl" --command-timeout 60s --endpoints "$@"; } # ctl ENDPOINTS ARGUMENT...

start() { # start PROGRAM MEMBER...
  local member
  for member in "${@:2}"; do
    "$1" --name "db-$member" --data-dir "$work/data/$member" --initial-cluster-state "$state" \
      --{listen,advertise}-client-urls="${urls[member]}" --{listen,initial-advertise}-peer-urls="${peer_urls[member]}" \
      --initial-cluster "db-0=${peer_urls[0]},db-1=${peer_urls[1]},db-2=${peer_urls[2]}" >>"$work/$member.log" 2>&1 &
    pids[member]=$!
  done
}

# The check is a linearizable read, so all members have then applied all writes.
wait_for_all() {
  local deadline=$((SECONDS + 60))
  until ctl "$all" endpoint health >/dev/null 2>&1; do
    ((SECONDS < deadline)) || die "the members are not healthy"
    sleep 0.1
  done
}

begin_cluster() { # begin_cluster STATE
  kill_all
  rm -rf "$work/data"
  state=$1
  start "$old" 0 1 2
  wait_for_all
}

common_hash() {
  local hashes
  wait_for_all
  hashes=$(ctl "$all" endpoint hashkv | sed 's/.*, //' | sort -u) || die "a member has no hash"
  [[ $hashes =~ ^[0-9]+$ ]] || die "the members have different hashes: $hashes"
  echo "$hashes"
}

# No put may fail while one member after the other is replaced.
rolling_upgrade() {
  local member url puts=0
  put_some() { for _ in {1..20}; do ctl "$all" put "up/$((++puts))" value >/dev/null || die "put $puts has failed"; done; }
  begin_cluster new
  put_some
  for member in 0 1 2; do
    kill "${pids[member]}"
    wait "${pids[member]}" || true
    put_some
    start "$new" "$member"
    wait_for_all
    put_some
  done
  for url in "${urls[@]}"; do
    [[ $(ctl "$url" get up/ --prefix --keys-only | grep -c .) == "$puts" ]] || die "$url does not have $puts keys"
  done
  common_hash >/dev/null
  echo "$commit: a rolling upgrade keeps all $puts puts"
}

churn() { # churn VALUE_SIZE
  local revision
  "$old" bench put --endpoint "${urls[0]}" --keys 4000 --total 3000 --seconds 120 --value-size "$1" --warm-up 0 >/dev/null
  revision=$(ctl "${urls[0]}" endpoint status -w fields | sed -n 's/^"Revision" : //p')
  ctl "${urls[0]}" compaction --physical $((revision - 500)) >/dev/null
}

# The cluster has `auto`, a stored size, and holes in its block files. It is killed, and returns with two new members.
aged_cluster() {
  local size before
  content() { common_hash && ctl "${urls[0]}" get '' --prefix | sha1sum; }
  begin_cluster auto
  "$old" resize 3 --endpoints "$all" >/dev/null
  for size in 5000 300 9000; do churn "$size"; done
  before=$(content)
  kill_all
  start "$new" 0 1
  start "$old" 2
  [[ $(content) == "$before" ]] || die "the upgrade has changed the data"
  churn 2000
  common_hash >/dev/null
  echo "$commit: an aged cluster keeps its data"
}

releases=${DECKLOG_RELEASED:-$peers/released}
for data in "$root"/tests/system/released/*/; do
  commit=$(basename "$data")
  archive=$releases/$commit/decklog.xz
  [[ -e $archive ]] || { echo "SKIPPED upgrades from $commit: there is no $archive; tests/released.sh builds it"; continue; }
  xz -dc "$archive" | install /dev/stdin "$old"
  rolling_upgrade
  if [[ $("$old" resize --help 2>&1) == *'decklog resize'* ]]; then aged_cluster; fi
done
[[ -e $old || ! -d $releases ]] || die "$releases has no program at all"
