#!/usr/bin/env bash
# Fetches SeaweedFS from conda-forge into a folder. It is the S3 server in the tests of the backup.
#
#   tests/s3.sh DIR      writes DIR/bin/weed, unless it is there and runs
#
# Then: DECKLOG_PEERS=DIR cargo test --test system backup::s3. Needs micromamba.
set -euo pipefail

die() { echo "s3.sh: $*" >&2; exit 1; }
[ $# -eq 1 ] || die "usage: tests/s3.sh DIR"
command -v micromamba >/dev/null || die "needs micromamba"
mkdir -p "$1/bin"

version() { "$1/bin/weed" version 2>/dev/null | sed -n 's/^version/SeaweedFS/p'; }
if found=$(version "$1"); then
  printf 'already installed:\n%s\n' "$found"
  exit 0
fi

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
micromamba create --yes --quiet --root-prefix "$work/root" --prefix "$work/s3" --channel conda-forge \
  seaweedfs=4.18 >"$work/log" 2>&1 || { cat "$work/log" >&2; die "cannot fetch the package"; }
# The rename replaces the file safely while another process runs the old one.
cp --dereference "$work/s3/bin/weed" "$1/bin/.weed" || die "the package has no weed"
mv "$1/bin/.weed" "$1/bin/weed"
version "$1"
