#!/usr/bin/env bash
# Builds the program of each release from its commit, for the tests that run old members beside new ones.
#
#   tests/released.sh DIR             writes DIR/released/COMMIT/decklog.xz for each folder of tests/system/released
#   tests/released.sh DIR newest      the same for the newest release only
#
# Then: DECKLOG_PEERS=DIR tests/upgrades.sh BINARY, or the system tests. A program that is there is not built again.
set -euo pipefail
root=$(cd "$(dirname "$0")/.." && pwd)

die() { echo "released.sh: $*" >&2; exit 1; }
[[ $# == 1 || ($# == 2 && $2 == newest) ]] || die "usage: tests/released.sh DIR [newest]"
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

commits=("$root"/tests/system/released/*)
commits=("${commits[@]##*/}")
if (($# == 2)); then
  newest=$(git -C "$root" merge-base --independent "${commits[@]}") || die "this clone lacks a release: run git fetch --unshallow"
  commits=("${newest:0:7}")
fi

for commit in "${commits[@]}"; do
  archive=$1/released/$commit/decklog.xz
  [[ ! -e $archive ]] || continue
  git -C "$root" cat-file -e "$commit^{commit}" || die "this clone lacks the commit $commit: run git fetch --unshallow"
  mkdir "$work/$commit"
  # The builds share their dependencies. With the old times of its files, cargo would take a release for the previous one.
  git -C "$root" archive "$commit" | tar --extract --touch --directory "$work/$commit"
  (cd "$work/$commit" && cargo build --release --locked --bin decklog --target-dir "$work/target")
  mkdir -p "$(dirname "$archive")"
  xz -1 <"$work/target/release/decklog" >"$archive.part"
  mv "$archive.part" "$archive"
done
