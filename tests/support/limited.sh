#!/usr/bin/env bash
# Becomes $LIMITED_PROGRAM with these arguments, in a new cgroup like that of a container. It needs root.
# The cgroup has $LIMITED_MIB of memory, no swap, and $LIMITED_CPU_PERCENT of a core (default: no quota).
set -euo pipefail
name=decklog-limited-$$ bytes=$((LIMITED_MIB << 20)) quota=$((${LIMITED_CPU_PERCENT:-0} * 1000))

if [[ -f /sys/fs/cgroup/cgroup.controllers ]]; then
  groups=("/sys/fs/cgroup/$name")
  settings=("memory.max=$bytes" "memory.swap.max=0")
  ((quota == 0)) || settings+=("cpu.max=$quota")
else
  own() { sed -n "s/^[0-9]*:\([^:]*,\)\?$1\(,[^:]*\)\?://p" /proc/self/cgroup; }
  groups=("/sys/fs/cgroup/memory$(own memory)/$name" "/sys/fs/cgroup/cpu$(own cpu)/$name")
  settings=("memory.limit_in_bytes=$bytes" "memory.swappiness=0")
  ((quota == 0)) || settings+=("cpu.cfs_quota_us=$quota")
fi

mkdir "${groups[@]}"
# The program may be killed, so another process removes the cgroup.
(tail --pid=$$ --sleep-interval=0.2 --follow /dev/null && rmdir "${groups[@]}") </dev/null >/dev/null 2>&1 &
for setting in "${settings[@]}"; do
  group=${groups[0]}
  [[ $setting == cpu.* ]] && group=${groups[-1]}
  # A kernel without swap has no file for it.
  [[ $setting == *swap* && ! -e $group/${setting%=*} ]] || echo "${setting#*=}" >"$group/${setting%=*}"
done
for group in "${groups[@]}"; do
  echo $$ >"$group/cgroup.procs"
done
exec "$LIMITED_PROGRAM" "$@"
