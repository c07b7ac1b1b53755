#!/usr/bin/env bash
# Builds the static program for archives and images, guided by a profile, and prints its path. It builds twice. In between,
# `decklog bench` and `decklog ctl` train the first build on one member, and on three with TLS. They listen only on loopback.
#
# It needs the llvm-profdata of rustc's LLVM: `rustup component add llvm-tools`, or conda-forge's llvm-tools in PATH.
# Without it, this is a build of the profile `dist` alone.
#
# If DECKLOG_DYNAMIC_COPY names a file, the same code is also linked dynamically into it, for tests that preload libraries.
#
# Each training gives a different profile, and therefore a different binary. To repeat a build, copy the profile that it
# reports, and name the copy in DECKLOG_PROFILE. The script then skips the training and needs no llvm-profdata.
set -euo pipefail
# shellcheck source=tests/support/members.sh
. "$(dirname "$0")/../tests/support/members.sh"
target=${CARGO_TARGET_DIR:-$root/target}
# mimalloc would otherwise embed the time of the build.
export SOURCE_DATE_EPOCH=${SOURCE_DATE_EPOCH:-0}
say() { echo "optimize.sh: $*" >&2; }
build() { "$root/deploy/static.sh" --bin decklog --profile dist "$@" >/dev/null; }
final_build() {
  if [[ -n ${DECKLOG_DYNAMIC_COPY:-} ]]; then
    cargo build --bin decklog --profile dist --locked --manifest-path "$root/Cargo.toml" "$@" >&2
    cp "$program" "$DECKLOG_DYNAMIC_COPY"
  fi
  build "$@"
  echo "$program"
}

host=$(rustc -vV | sed -n 's/^host: //p')
llvm=$(rustc -vV | sed -n 's/^LLVM version: \([0-9]*\).*/\1/p')
profdata=
for candidate in "$(rustc --print sysroot)/lib/rustlib/$host/bin/llvm-profdata" "llvm-profdata-$llvm" llvm-profdata; do
  if [[ $("$candidate" merge --version 2>/dev/null) == *"LLVM version $llvm."* ]]; then
    profdata=$candidate
    break
  fi
done
if [[ -n ${DECKLOG_PROFILE:-} ]]; then
  [[ -f $DECKLOG_PROFILE ]] || die "DECKLOG_PROFILE names no file: '$DECKLOG_PROFILE'; unset it to train a new profile"
  # rustc only warns about a file in another format, and then builds without a profile.
  cmp --silent --bytes=8 "$DECKLOG_PROFILE" <(printf '\377lprofi\201') ||
    die "DECKLOG_PROFILE is not a merged LLVM profile: '$DECKLOG_PROFILE'; decompress it, or unset the variable"
elif [[ -z $profdata ]]; then
  say "there is no llvm-profdata of LLVM $llvm, so this build has no profile; rustup component add llvm-tools installs it"
  program=$target/dist/decklog
  final_build --target-dir "$target"
  exit
fi

use_work_directory
mkdir -p "$target/optimized"
target=$(cd "$target/optimized" && pwd)
program=$target/$host/dist/decklog
# The server's own variables would change the training.
unset "${!ETCD@}"

# With --target, build scripts get no flags. Both builds need equal settings, or the names in the profile differ.
with_flag() { # with_flag FLAG BUILD
  RUSTFLAGS="${RUSTFLAGS:-} $1" "$2" --target "$host" --target-dir "$target"
}
# The tools write profiles, too. Code that is missing in the profile counts as cold, and becomes slower.
export LLVM_PROFILE_FILE=$work/%m.profraw

server=("$program" --log-level=error --auto-tls --peer-auto-tls)
ctl() { "$program" ctl --endpoints="${client_url[$1]}" --insecure-skip-tls-verify --command-timeout=300s "${@:2}" >/dev/null; }
member_is_ready() { ctl "$1" put ready yes; }

# Trains what the loads leave out: an operator's work on a store with data, a new member, and logins.
operate() { # operate NEW_MEMBER MEMBER...
  ctl "$2" snapshot save "$work/snapshot.db"
  ctl "$2" endpoint hashkv
  ctl "$2" defrag
  assign_urls "$1"
  ctl "$2" member add "$1" --learner --peer-urls="${peer_url[$1]}"
  start_member "$1" "${server[@]}" --initial-cluster-state=existing --initial-cluster="$(initial_cluster "$@")"
  # The new member serves when it has received its snapshot.
  await "$1" ctl "$1" get ready --consistency=s
  ctl "$2" user add root:secret
  ctl "$2" user grant-role root root
  ctl "$2" auth enable
  for _ in $(seq 10); do ctl "$2" --user=root:secret put ready yes; done
}

train() { # train MEMBER...
  local load member endpoints=()
  start_cluster "$*" "${server[@]}"
  for member; do endpoints+=("--endpoint=${client_url[$member]}"); done
  for load in 'put --clients=1' 'put --clients=1000 --connections=100' 'txn-put' 'mixed --fill' 'range --clients=1000' \
    'range-many --clients=4 --limit=500' 'lease-keepalive' 'watch-latency --clients=1' \
    'watch-keys --clients=1000 --streams=10 --writers=50' 'watch-fanout --clients=1000 --streams=10' \
    'watch-fanout --clients=1000 --streams=10 --writers=10 --ahead=1000 --read-rate=10000 --value-size=4' \
    'kube --churn=200'; do
    # shellcheck disable=SC2086 # a load has several words
    "$program" bench $load "${endpoints[@]}" --insecure-skip-tls-verify --warm-up=0 --seconds=1.5 >/dev/null
  done
  # Large objects, their previous values from the disk, and compactions.
  "$program" bench kube --profile=5000 --objects=2000 --nodes=10000 --event-ttl=20 --compaction-interval=3 --allow-foreign-keys \
    "${endpoints[@]}" --insecure-skip-tls-verify --warm-up=0 --seconds=15 >/dev/null
  operate "$1-learner" "$@"
  # A member writes its profile when it stops.
  stop_cleanly "$@" "$1-learner"
}

if [[ -n ${DECKLOG_PROFILE:-} ]]; then
  cp "$DECKLOG_PROFILE" "$work/merged"
else
  with_flag -Cprofile-generate build
  say "training"
  scheme=http train single
  scheme=https train m1 m2 m3
  "$profdata" merge --output="$work/merged" "$work"/*.profraw
fi
# Cargo sees only the name of the profile, so the name follows the content.
profile=$target/$(sha256sum <"$work/merged" | cut -c1-16).profdata
rm -f "$target"/*.profdata
mv "$work/merged" "$profile"
say "building with the profile $profile"
with_flag "-Cprofile-use=$profile" final_build
