#!/usr/bin/env bash
# Measures `decklog import` and `export` against `decklog snapshot restore`, on data that real etcd has written.
#
#   benches/conversion.sh BINARY [ROUNDS]      needs etcd in $DECKLOG_PEERS or target/peers, and 10 GiB in $TMPDIR
#
# The same keys have first 256 MiB of values, and then 1 GiB. The figures are medians. The script fails if a conversion
# of 1 GiB takes more than twice the CPU time of the restore, or if its memory grows by a tenth of the added values.
set -euo pipefail
root=$(cd "$(dirname "$0")/.." && pwd)
decklog=$(realpath "${1:?usage: benches/conversion.sh BINARY [ROUNDS]}") rounds=${2:-3}
etcd=$(realpath "${DECKLOG_PEERS:-$root/target/peers}/bin/etcd")
[[ -x /usr/bin/time ]] || { echo "conversion.sh: /usr/bin/time is missing: install the package time" >&2; exit 1; }
keys=131072 small=256 large=1024

work=$(mktemp -d)
trap 'jobs -p | xargs --no-run-if-empty kill; rm -rf "$work"' EXIT
cd "$work"

fill() { # fill MEBIBYTES: writes the directory `etcd`, and its snapshot
  local client=unix://client:1 peer=unix://peer:1
  rm -rf etcd snapshot
  "$etcd" --name one --data-dir etcd --quota-backend-bytes $((8 << 30)) --snapshot-count 10000 \
    --listen-client-urls $client --advertise-client-urls $client \
    --listen-peer-urls $peer --initial-advertise-peer-urls $peer --initial-cluster one=$peer >etcd.log 2>&1 &
  until "$decklog" health --endpoint $client >/dev/null 2>&1; do
    kill -0 $! 2>/dev/null || { tail etcd.log >&2; exit 1; }
    sleep 0.2
  done
  "$decklog" bench fill --endpoint $client --keys $keys --value-size $((($1 << 20) / keys)) >/dev/null
  "$decklog" snapshot save snapshot --endpoints $client >/dev/null
  kill $!
  wait $! 2>/dev/null || true
}

measure() { # measure FILE ARGUMENTS...: adds a line to the file
  sync
  /usr/bin/time --append --output "$1" --format '%e %U %S %M' "$decklog" "${@:2}" >output 2>&1 || { cat output >&2; exit 1; }
}
median() { awk "{ print $2 }" "$1" | sort -n | sed -n "$(((rounds + 1) / 2))p"; } # median FILE EXPRESSION
cpu() { median "$1" '$2 + $3'; }
memory() { median "$1" 'int($4 / 1024)'; }

echo '| values | command | time, s | CPU, s | highest memory, MiB |'
echo '| --- | --- | --- | --- | --- |'
for size in $small $large; do
  fill "$size"
  for ((round = 0; round < rounds; round++)); do
    measure "restore-$size" snapshot restore snapshot --data-dir restored
    cp -a etcd converted
    measure "import-$size" import converted
    measure "export-$size" export converted
    rm -rf restored converted
  done
  for command in restore import export; do
    file=$command-$size
    echo "| $size MiB | $command | $(median "$file" '$1') | $(cpu "$file") | $(memory "$file") |"
  done
done

status=0
require() { awk "BEGIN { exit !($1) }" || { echo "conversion.sh: $2" >&2; status=1; }; }
for command in import export; do
  require "$(cpu "$command-$large") <= 2 * $(cpu "restore-$large")" "the $command takes more than twice the CPU of a restore"
  require "$(memory "$command-$large") - $(memory "$command-$small") < ($large - $small) / 10" \
    "the memory of the $command grows with the values"
done
exit $status
