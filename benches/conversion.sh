#!/usr/bin/env bash
# Measures `decklog import` and `export` against `decklog snapshot restore`, on data that real etcd has written.
#
#   benches/conversion.sh BINARY [ROUNDS]      needs etcd in $DECKLOG_PEERS, and 10 GiB in $TMPDIR
#
# The same keys have first 256 MiB of values, and then 1 GiB. The figures are medians. The script fails if a conversion
# of 1 GiB takes more than twice the CPU time of the restore, or if its memory grows by a tenth of the added values.
set -euo pipefail
# shellcheck source=tests/support/members.sh
. "$(dirname "$0")/../tests/support/members.sh"
decklog=$(realpath "${1:?usage: benches/conversion.sh BINARY [ROUNDS]}") rounds=${2:-3}
[[ -x /usr/bin/time ]] || die "/usr/bin/time is missing: install the package time"
keys=131072 small=256 large=1024

use_work_directory
cd "$work"

fill() { # fill MEBIBYTES: writes the directory `etcd`, and its snapshot
  rm -rf etcd snapshot
  start_cluster etcd "$DECKLOG_PEERS/bin/etcd" --quota-backend-bytes $((8 << 30)) --snapshot-count 10000
  "$decklog" bench fill --endpoint "$(endpoints etcd)" --keys $keys --value-size $((($1 << 20) / keys)) >/dev/null
  "$decklog" snapshot save snapshot --endpoints "$(endpoints etcd)" >/dev/null
  stop etcd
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
