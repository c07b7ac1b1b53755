#!/usr/bin/env bash
# Measures the time until `decklog open` serves a snapshot of 2 GB, against that of `decklog snapshot restore`.
#
#   benches/open.sh BINARY [ROUNDS] [VALUE_BYTES] [MEGABYTES]      needs 5 GB in $TMPDIR
#
# The figures are medians. The script fails if opening takes more than 1.2 times as long.
set -euo pipefail
decklog=$(realpath "${1:?usage: benches/open.sh BINARY [ROUNDS] [VALUE_BYTES] [MEGABYTES]}")
rounds=${2:-3} value_bytes=${3:-4096} megabytes=${4:-2000}

work=$(mktemp -d)
trap 'jobs -p | xargs --no-run-if-empty kill; rm -rf "$work"' EXIT
cd "$work"

client=unix://client:1 peer=unix://peer:1
"$decklog" --name one --data-dir data --quota-backend-bytes $((8 << 30)) \
  --listen-client-urls $client --advertise-client-urls $client \
  --listen-peer-urls $peer --initial-advertise-peer-urls $peer --initial-cluster one=$peer >log 2>&1 &
until "$decklog" health --endpoint $client >/dev/null 2>&1; do
  kill -0 $! 2>/dev/null || { tail log >&2; exit 1; }
  sleep 0.2
done
"$decklog" bench fill --endpoint $client --keys $((megabytes * 1000000 / value_bytes)) --value-size "$value_bytes" >/dev/null
"$decklog" snapshot save snapshot --endpoints $client >/dev/null
kill $!
wait $!

now=(date +%s%3N)
for ((round = 0; round < rounds; round++)); do
  rm -rf data && sync
  began=$("${now[@]}")
  "$decklog" snapshot restore snapshot --data-dir data >/dev/null
  echo $(($("${now[@]}") - began)) >>restore
  rm -rf data && sync
  began=$("${now[@]}")
  # The command runs as soon as the copy has answered its first read.
  served=$("$decklog" open snapshot -- "${now[@]}")
  echo $((served - began)) >>open
done

median() { sort -n "$1" | sed -n "$(((rounds + 1) / 2))p"; }
restore=$(median restore) open=$(median open)
echo "snapshot: $(($(stat -c %s snapshot) / 1000000)) MB, restore: $restore ms, open: $open ms ($((100 * open / restore)) %)"
((10 * open <= 12 * restore)) || { echo "open.sh: opening takes more than 1.2 times as long as a restore" >&2; exit 1; }
