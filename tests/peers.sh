#!/usr/bin/env bash
# Fetches etcd 3.5 from Debian into a folder, for the tests that compare with it. Needs no root.
#
#   tests/peers.sh DIR      writes DIR/bin/{etcd,etcdctl,etcdutl,etcd-oldest}, unless they are there and run
#
# Then: DECKLOG_PEERS=DIR cargo test --test system. The mirror comes from the apt sources of this system. SUITE selects
# another suite than sid. etcd-oldest is the oldest etcd that may mix with Decklog, from Debian 13.
# The packages need only libc6, so they are unpacked instead of installed.
set -euo pipefail

die() { echo "peers.sh: $*" >&2; exit 1; }
[ $# -eq 1 ] || die "usage: tests/peers.sh DIR"
command -v apt-get >/dev/null && command -v dpkg >/dev/null || die "needs apt-get and dpkg"
suite=${SUITE:-sid} oldest_suite=trixie
mkdir -p "$1/bin"
dir=$(cd "$1" && pwd)

versions() {
  "$dir/bin/etcd" --version | sed -n 1p && "$dir/bin/etcdctl" version | sed -n 1p && "$dir/bin/etcdutl" version | sed -n 1p &&
    "$dir/bin/etcd-oldest" --version | sed -n '1s/^/oldest /p'
}
if found=$(versions 2>/dev/null); then
  printf 'already installed:\n%s\n' "$found"
  exit 0
fi

mirror=$(apt-get indextargets --no-release-info --format '$(REPO_URI)' 'Created-By: Packages' | { grep -m1 '/debian/$' || true; })
[ -n "$mirror" ] || die "the apt sources of this system have no Debian mirror"

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
mkdir -p "$work"/lists/partial "$work"/cache/archives/partial
keyring=/usr/share/keyrings/debian-archive-keyring.gpg
# apt gets its own source list, package lists and cache, so those of the system stay untouched.
apt=(-q -o "APT::Sandbox::User=$(id -un)" -o "Dir::Etc::SourceList=$work/sources.list" -o Dir::Etc::SourceParts=/dev/null
  -o "Dir::State::Lists=$work/lists" -o "Dir::Cache=$work/cache" -o Acquire::Languages=none -o Acquire::Retries=3)
cd "$work"

unpack() { # unpack SUITE PACKAGE...: writes the files of the packages into the folder SUITE
  echo "deb $([ -r "$keyring" ] && echo "[signed-by=$keyring]") $mirror $1 main" > sources.list
  apt-get "${apt[@]}" update > log 2>&1 || { cat log >&2; die "cannot read the package lists of $1"; }
  apt-get "${apt[@]}" download "${@:2}" > log 2>&1 || { cat log >&2; die "cannot fetch the packages of $1"; }
  for package in ./*.deb; do
    case $package in *_3.5.*) ;; *) die "${package#./} of $1 is not 3.5; try SUITE=trixie" ;; esac
    dpkg -x "$package" "$1"
    rm "$package"
  done
}
keep() { # keep SUITE PROGRAM NAME
  # The rename replaces the file safely while another process runs the old one.
  cp "$1/usr/bin/$2" "$dir/bin/.$3" || die "the packages of $1 have no $2"
  mv "$dir/bin/.$3" "$dir/bin/$3"
}

unpack "$suite" etcd-server etcd-client
for program in etcd etcdctl etcdutl; do keep "$suite" "$program" "$program"; done
unpack "$oldest_suite" etcd-server
keep "$oldest_suite" etcd etcd-oldest
versions
