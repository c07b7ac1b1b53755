#!/usr/bin/env bash
# Builds the container image from a local binary. Pulls nothing and needs no registry.
#
#   deploy/image.sh                        builds decklog:latest from target/release/decklog
#   deploy/image.sh "$(deploy/optimize.sh)"      uses the static, optimized program of a release
#   deploy/image.sh BINARY TAG             uses another binary and another name
#   deploy/image.sh BINARY registry.k8s.io/etcd:3.6.5-0      replaces etcd in a kubeadm cluster
#   deploy/image.sh BINARY TAG PROGRAM...  adds other programs
#
# An image named `etcd` works like etcd's own: its command is `etcd` with flags, and it runs as root.
# Every image has the commands `decklog`, `etcd`, `etcdctl` and `etcdutl`.
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
binary=${1:-${CARGO_TARGET_DIR:-$here/../target}/release/decklog}
tag=${2:-decklog:latest}

die() { echo "image.sh: $*" >&2; exit 1; }
[ -x "$binary" ] || die "$binary does not exist: run cargo build --release"
for program in "${@:3}"; do [ -f "$program" ] && [ -x "$program" ] || die "there is no program '$program'"; done
command -v docker >/dev/null || die "docker is not installed"

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
chmod 0755 "$work"
"$here/files.sh" "$work" "$binary" "${@:3}"
name=${tag##*/}
case ${name%%:*} in
  etcd) cp "$here/etcd.Dockerfile" "$work/Dockerfile" ;;
  *) cp "$here/Dockerfile" "$work/" ;;
esac
# Both builders of Docker work. Their output is shown only after a failure, because each may mention the other one.
if ! said=$(docker build --tag "$tag" "$work" 2>&1); then
  printf '%s\n' "$said" >&2
  die "docker build failed"
fi
bytes=$(docker image inspect --format '{{.Size}}' "$tag")
echo "$tag: $((bytes / 1000 / 1000)) MB"
