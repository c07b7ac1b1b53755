#!/usr/bin/env bash
# Builds the static program for arm64 Linux, and runs it under qemu-user beside the program for amd64. The emulator has
# the instructions of ARM, but the memory order and the page size of this machine.
#
#   tests/platforms/arm64.sh BINARY     needs root, micromamba, qemu-aarch64 and aarch64-linux-gnu-gcc
set -euo pipefail
cd "$(dirname "$0")/../.."
die() { echo "arm64.sh: $*" >&2; tail -n 5 "${work:-/nonexistent}"/*.log >&2 || true; exit 1; }

if [[ ${1:-} != inside ]]; then
  binary=$(realpath "${1:?usage: tests/platforms/arm64.sh BINARY}")
  [[ $(id -u) == 0 ]] || { echo "SKIPPED arm64: it requires root"; exit 0; }
  # shellcheck source=tests/platforms/cross.sh
  . tests/platforms/cross.sh
  use_cross_rust arm64
  export {CC_aarch64_unknown_linux_gnu,CARGO_TARGET_AARCH64_UNKNOWN_LINUX_GNU_LINKER}=aarch64-linux-gnu-gcc
  program=$(deploy/static.sh --target aarch64-unknown-linux-gnu --bin decklog)
  work=$(mktemp -d)
  trap 'rm -rf "$work"' EXIT
  ln -s "$binary" "$work/amd64"
  printf '#!%s\nexec %q -0 "$0" %q "$@"\n' "$BASH" "$(command -v qemu-aarch64)" "$program" | install /dev/stdin "$work/arm64"
  # In these namespaces, etcd's ports are free, and the servers end with the script.
  unshare --net --pid --fork --mount-proc --kill-child tests/platforms/arm64.sh inside "$work"
  exit
fi

work=$2
declare -A servers
ip link set lo up
[[ $("$work/arm64" --version) == *linux/arm64* ]] || die "the program is not for arm64"
tests/manual/first_session.sh "$work/arm64"

ctl() { "$work/$1" ctl --command-timeout 60s --dial-timeout 60s --endpoints "127.0.0.$2:2379" "${@:3}"; } # ctl PROGRAM MEMBER WORD...
eventually() { # eventually COMMAND...
  local deadline=$((SECONDS + 120))
  until "$@" >"$work/last.log" 2>&1; do
    ((SECONDS < deadline)) || die "this keeps failing: $*"
    sleep 0.5
  done
}
start() { # start PROGRAM MEMBER FLAG...
  "$work/$1" --name "m$2" --data-dir "$work/m$2" --election-timeout 5000 --snapshot-catchup-entries 10 \
    --{listen,advertise}-client-urls="http://127.0.0.$2:2379" --{listen,initial-advertise}-peer-urls="http://127.0.0.$2:2380" \
    "${@:3}" 2>>"$work/m$2.log" &
  servers[$2]=$!
}
crash() { kill -KILL "${servers[$1]}"; { wait "${servers[$1]}" || true; } 2>/dev/null; }
write() { # write PROGRAM MEMBER PREFIX: small and large values, a lease and a deletion
  local number lease
  for number in {1..12}; do head -c $((1 << (number + 6))) /dev/urandom | ctl "$1" "$2" put "$3/$number"; done
  lease=$(ctl "$1" "$2" lease grant 3600 | cut -d' ' -f2)
  ctl "$1" "$2" put --lease "$lease" "$3/leased" ü
  ctl "$1" "$2" del "$3/3"
} >/dev/null
state() { # state PROGRAM MEMBER: the hash of the history, and that of the keys as a client gets them
  ctl "$1" "$2" endpoint hashkv | cut -d, -f2-
  ctl "$1" "$2" get '' --prefix | sha256sum
}

start amd64 9
eventually ctl amd64 9 endpoint health
for programs in 'amd64 arm64' 'arm64 amd64'; do
  read -r writer reader <<<"$programs"
  write "$writer" 9 "$writer"
  expected=$(state "$writer" 9)
  crash 9
  start "$reader" 9
  eventually ctl "$reader" 9 endpoint health
  [[ $(state "$reader" 9) == "$expected" ]] || die "$reader finds other data than $writer has written"
  echo "$reader opens a directory of $writer, with the hash and revision${expected%%$'\n'*}"
done
crash 9

cluster=m1=http://127.0.0.1:2380,m2=http://127.0.0.2:2380
for member in 1 2; do start amd64 "$member" --initial-cluster "$cluster"; done
eventually ctl amd64 1 endpoint health
write amd64 1 before
eventually ctl amd64 1 member add m3 --peer-urls http://127.0.0.3:2380
start arm64 3 --initial-cluster "$cluster,m3=http://127.0.0.3:2380" --initial-cluster-state existing
eventually ctl arm64 3 endpoint health
id=$(ctl amd64 1 member list | sed -n 's/, started, m3,.*//p')
eventually "$work/amd64" ctl --endpoints 127.0.0.1:2379,127.0.0.2:2379,127.0.0.3:2379 move-leader "$id"
write arm64 3 after
ctl amd64 2 compaction 10 >/dev/null
all_equal() { expected=$(state arm64 3) && [[ $(state amd64 1) == "$expected" && $(state amd64 2) == "$expected" ]]; }
eventually all_equal
echo "arm64 joins two members of amd64 and leads them; all have the hash and revision${expected%%$'\n'*}"
