#!/usr/bin/env bash
# Builds the static program for arm64 Linux, and runs it under qemu-user beside the program for amd64. The emulator has
# the instructions of ARM, but the memory order and the page size of this machine.
#
#   tests/platforms/arm64.sh BINARY     needs root, and Rust's standard library for arm64
set -euo pipefail
# shellcheck source=tests/support/members.sh
. "$(dirname "$0")/../support/members.sh"
cd "$root"

if [[ ${1:-} != inside ]]; then
  binary=$(realpath "${1:?usage: tests/platforms/arm64.sh BINARY}")
  [[ $(id -u) == 0 ]] || skip "arm64: it requires root"
  # shellcheck source=tests/platforms/cross.sh
  . tests/platforms/cross.sh
  use_target aarch64-unknown-linux-gnu arm64
  tests/support/fetch.sh basics arm64
  export {CC_aarch64_unknown_linux_gnu,CARGO_TARGET_AARCH64_UNKNOWN_LINUX_GNU_LINKER}=aarch64-linux-gnu-gcc
  # Debian's static glibc for arm64 can address only 4096 entries of the global offset table. Unoptimized code needs more,
  # because each instance of catch_unwind adds two.
  program=$(deploy/static.sh --target aarch64-unknown-linux-gnu --bin decklog --config profile.dev.package.decklog.opt-level=1)
  use_work_directory
  ln -s "$binary" "$work/amd64"
  printf '#!%s\nexec %q -0 "$0" %q "$@"\n' "$BASH" "$(command -v qemu-aarch64)" "$program" | install /dev/stdin "$work/arm64"
  # In these namespaces, etcd's ports are free, and the servers end with the script.
  unshare --net --pid --fork --mount-proc --kill-child tests/platforms/arm64.sh inside "$work"
  exit
fi

work=$2
ip link set lo up
[[ $("$work/arm64" --version) == *linux/arm64* ]] || die "the program is not for arm64"
tests/manual/first_session.sh "$work/arm64"

for number in 1 2 3 9; do client_url[m$number]=http://127.0.0.$number:2379 peer_url[m$number]=http://127.0.0.$number:2380; done
flags=(--election-timeout 5000 --snapshot-catchup-entries 10)
ctl() { "$work/$1" ctl --command-timeout 60s --dial-timeout 60s --endpoints "${client_url[$2]}" "${@:3}"; } # ctl PROGRAM MEMBER WORD...
serve() { start_member "$2" "$work/$1" "${flags[@]}" "${@:3}"; await "$2" ctl "$1" "$2" endpoint health; } # serve PROGRAM MEMBER FLAG...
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

serve amd64 m9
for programs in 'amd64 arm64' 'arm64 amd64'; do
  read -r writer reader <<<"$programs"
  write "$writer" m9 "$writer"
  expected=$(state "$writer" m9)
  crash m9
  serve "$reader" m9
  [[ $(state "$reader" m9) == "$expected" ]] || die "$reader finds other data than $writer has written"
  echo "$reader opens a directory of $writer, with the hash and revision${expected%%$'\n'*}"
done
crash m9

start_cluster 'm1 m2' "$work/amd64" "${flags[@]}"
write amd64 m1 before
wait_for 120 ctl amd64 m1 member add m3 --peer-urls "${peer_url[m3]}"
serve arm64 m3 --initial-cluster "$(initial_cluster m1 m2 m3)" --initial-cluster-state existing
id=$(ctl amd64 m1 member list | sed -n 's/, started, m3,.*//p')
wait_for 120 "$work/amd64" ctl --endpoints "$(endpoints m1 m2 m3)" move-leader "$id"
write arm64 m3 after
ctl amd64 m2 compaction 10 >/dev/null
all_equal() { expected=$(state arm64 m3) && [[ $(state amd64 m1) == "$expected" && $(state amd64 m2) == "$expected" ]]; }
wait_for 120 all_equal
echo "arm64 joins two members of amd64 and leads them; all have the hash and revision${expected%%$'\n'*}"
