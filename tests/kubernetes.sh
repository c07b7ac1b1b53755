#!/usr/bin/env bash
# Fetches the programs of Kubernetes, and helm, from conda-forge into a folder, for the tests that run them with Decklog.
#
#   tests/kubernetes.sh DIR      writes them to DIR/bin, unless they are there and run
#
# Then: DECKLOG_PEERS=DIR cargo test --test system kubernetes, or DECKLOG_PEERS=DIR tests/deploy/kubeadm.sh BINARY.
# Needs micromamba. VERSION selects another version.
set -euo pipefail

die() { echo "kubernetes.sh: $*" >&2; exit 1; }
[ $# -eq 1 ] || die "usage: tests/kubernetes.sh DIR"
command -v micromamba >/dev/null || die "needs micromamba"
version=${VERSION:-1.34}
mkdir -p "$1/bin"

programs=(kube-apiserver kube-controller-manager kube-scheduler kube-proxy kubelet kubeadm kubectl bridge host-local loopback helm)
versions() {
  local program
  for program in "${programs[@]}"; do [[ -x $1/bin/$program ]] || return 1; done
  "$1/bin/kube-apiserver" --version && "$1/bin/kubectl" version --client | sed -n 1p
}
if found=$(versions "$1" 2>/dev/null); then
  printf 'already installed:\n%s\n' "$found"
  exit 0
fi

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
micromamba create --yes --quiet --root-prefix "$work/root" --prefix "$work/kubernetes" --channel conda-forge \
  "kubernetes-server=$version" "kubernetes-client=$version" cni-plugins kubernetes-helm=4 >"$work/log" 2>&1 ||
  { cat "$work/log" >&2; die "cannot fetch version $version"; }
for program in "${programs[@]}"; do
  # The rename replaces the file safely while another process runs the old one.
  found=$(find "$work"/kubernetes/{bin,lib/cni} -name "$program")
  cp --dereference "$found" "$1/bin/.$program" || die "the packages have no $program"
  mv "$1/bin/.$program" "$1/bin/$program"
done
versions "$1"
