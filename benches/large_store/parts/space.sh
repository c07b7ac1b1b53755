# shellcheck shell=bash disable=SC2154
# Counts what it costs to free space: 5 % of the values are overwritten at random between compactions, and then the member
# restarts. It counts system calls on files and their bytes, so the figures depend little on the machine or the build.
# SPACE_MEMORY_MIB is the memory of the member, which decides the size of its caches.
io() { awk -v name="$1:" '$1 == name { print $2 }' "/proc/${pids[space]}/io"; }
cpu_seconds() { awk -v ticks="$(getconf CLK_TCK)" '{ print ($14 + $15) / ticks }' "/proc/${pids[space]}/stat"; }
load() { checked_load "$@" --endpoint "${client_url[space]}" --keys "$keys" --value-size "$size" --warm-up 0 --seconds 3600; }
compact() { ctl space compaction --physical "$(status space Revision)" >/dev/null; }
# The cleaner may remove a file meanwhile.
disk_bytes() { { du -s --block-size=1 "$1" 2>/dev/null || true; } | cut -f1; }
await_rest() {
  local written=0
  # An idle server writes a few bytes to wake its threads.
  while (($(io wchar) - written > 100000)); do
    written=$(io wchar)
    sleep 0.3
  done
}

for size in ${SPACE_VALUES:-10000 500}; do
  keys=$((${SPACE_MB:-1000} * 1000000 / size))
  # With small values, each compaction rewrites most of the store, so fewer rounds keep the run short.
  rounds=${SPACE_ROUNDS:-$((size < 4096 ? 20 : 200))}
  rm -rf space space.log
  launch space "${SPACE_MEMORY_MIB:-1024}" "$server"
  await_member space
  load fill --clients 50
  compact
  await_rest
  # One line for each round: bytes read, bytes written, and after its compaction contents, block files and directory.
  for round in $(seq "$rounds"); do
    read=$(io rchar) written=$(io wchar)
    load put --total $((keys / 20)) --seed "$round"
    compact
    sizes="$(status space DBSizeInUse) $(disk_bytes space/member/store/blocks-0) $(disk_bytes space)"
    await_rest
    echo "$(($(io rchar) - read)) $(($(io wchar) - written)) $sizes"
  done >"space-$size.rounds"
  jq --raw-input --null-input --raw-output --argjson size "$size" --argjson keys "$keys" '
    def short: . * 100 | round / 100;
    [inputs | split(" ") | map(tonumber)] | ($keys / 20 * $size) as $put | (map(.[0] + .[1] - 2 * $put) | sort) as $work
    | "values of \($size) bytes, \(length) compactions, \(.[-1][2] / 1e6 | round) MB of contents:",
      "  block files: at most \(map(.[3] / .[2]) | max | short) times the contents",
      "  the rest of the directory (log, ballast and sled): at most \(map(.[4] - .[3]) | max / 1e6 | round) MB",
      "  the bytes of clients are written \((map(.[1]) | add) / length / $put | short) times, and read \((map(.[0]) | add) / length / $put | short) times",
      "  the most work of a compaction with its cleaning: \($work[-1] / $work[length / 2 | floor] | short) times the median"' "space-$size.rounds"
  echo "  sled's file at the end: $(($(disk_bytes "$(echo space/member/store/db-*)") / 1000000)) MB"
  stop space
  : >space.log
  launch space "${SPACE_MEMORY_MIB:-1024}" "$server"
  await_log space 'ready to serve'
  echo "  a start: $(io syscr) read calls, $(cpu_seconds) s of CPU, $(peak_mib space) MiB"
  stop space
done
rm -rf space
