#!/usr/bin/env bash
# Time and CPU of a compaction after the same 1000 changes, in a store and in one of ten times its size.
#
#   benches/compaction.sh BINARY [MB]    the smaller store has MB of values of 10 KB; the default is 320
#
# Each figure is the median of five compactions. The first one after the fill reads the whole store, and does not count.
set -euo pipefail
decklog=$(realpath "${1:?usage: benches/compaction.sh BINARY [MB]}")
work=$(mktemp -d)
server=
trap '[[ -z $server ]] || kill "$server"; wait; rm -rf "$work"' EXIT
host=127.$((RANDOM % 250 + 1)).$((RANDOM % 250)).1
client=http://$host:23790 peer=http://$host:23800

ctl() { "$decklog" ctl --endpoints "$client" --command-timeout 1h "$@"; }
load() { "$decklog" bench "$@" --endpoint "$client" --value-size 10000 --clients 50 --warm-up 0 --seconds 3600 >/dev/null; }
cpu_ms() { awk -v hz="$(getconf CLK_TCK)" '{ print int(($14 + $15) * 1000 / hz) }' "/proc/$server/stat"; }
median() { cut -d' ' -f"$1" "$work/figures" | sort -n | sed -n 3p; }

compact() { # prints the milliseconds of the compaction, and those of the server's CPU
  local revision began cpu
  revision=$(ctl endpoint status -w fields | sed -n 's/^"Revision" : //p')
  began=$(date +%s%3N) cpu=$(cpu_ms)
  ctl compaction --physical "$revision" >/dev/null
  echo "$(($(date +%s%3N) - began)) $(($(cpu_ms) - cpu))"
}

printf '| store | time, ms | CPU, ms |\n| --- | --- | --- |\n'
for megabytes in "${2:-320}" "$((${2:-320} * 10))"; do
  "$decklog" --data-dir "$work/data" --quota-backend-bytes 1000000000000 --log-level error \
    --listen-client-urls "$client" --advertise-client-urls "$client" \
    --listen-peer-urls "$peer" --initial-advertise-peer-urls "$peer" --initial-cluster "default=$peer" &
  server=$!
  ctl put ready yes >/dev/null
  load fill --keys $((megabytes * 100))
  compact >/dev/null
  for _ in 1 2 3 4 5; do
    load put --keys $((megabytes * 100)) --total 1000
    compact
  done >"$work/figures"
  echo "| $megabytes MB | $(median 1) | $(median 2) |"
  kill "$server"
  wait "$server"
  server=
  rm -rf "$work/data"
done
