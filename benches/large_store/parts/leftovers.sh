# shellcheck shell=bash disable=SC2154
# One member holds 500-byte values. Twice, 4% of them are overwritten and compacted, which in Decklog leaves the old values
# in the store. The first time is followed by a defragmentation, and the second by a restart.
keys=${LEFTOVERS_KEYS:-500000}
load() { checked_load "$@" --endpoint "${client_url[leftovers]}" --keys "$keys" --value-size 500 --warm-up 0 --seconds 3600; }
cpu_ms() { awk '{ print ($14 + $15) * 10 }' "/proc/${pids[leftovers]}/stat"; }
is_idle() {
  local before
  before=$(cpu_ms)
  sleep 2
  (($(cpu_ms) - before <= 20))
}
compact() { ctl leftovers compaction "$@" "$(status leftovers Revision)" >/dev/null; await leftovers is_idle; }
overwrite() { load put --total $((keys / 25)) --seed "$1"; compact; } # overwrite SEED
member() { launch leftovers 8192 "$program" --initial-cluster "$(initial_cluster leftovers)"; await_member leftovers; }

assign_urls leftovers
for program in "${compared[@]}"; do
  print_version "$program"
  rm -rf leftovers leftovers.log
  member
  load fill --clients 500
  compact --physical
  overwrite 1
  began=$(milliseconds) cpu=$(cpu_ms)
  ctl leftovers defrag >/dev/null 2>&1
  echo "defragmentation: $(($(milliseconds) - began)) ms, with $(($(cpu_ms) - cpu)) ms of CPU"
  overwrite 2
  stop leftovers
  member
  cpu=$(cpu_ms)
  await leftovers is_idle
  echo "restart: $cpu ms of CPU until the first read, and $(cpu_ms) ms until idle"
  stop leftovers
  rm -rf leftovers
done
