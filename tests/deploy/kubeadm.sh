#!/usr/bin/env bash
# Runs real kubeadm clusters in containers, with Decklog in the etcd pod. It has TLS and client certificates.
#
#   tests/deploy/kubeadm.sh BINARY              one node: the store is killed and restarts, pods run, everything is ready
#   tests/deploy/kubeadm.sh BINARY chart        the Helm chart is installed, and a member loses its volume
#   tests/deploy/kubeadm.sh BINARY chart all    all that docs/helm*.md describe; DECKLOG_JOBS stories run at once, by default 4
#   tests/deploy/kubeadm.sh BINARY chart STORY...   some of those in tests/deploy/kubeadm/chart
#   tests/deploy/kubeadm.sh BINARY members      after the first: two nodes join, one member is upgraded, and one node leaves
#   tests/deploy/kubeadm.sh BINARY move NODES   1 or 3 nodes begin with real etcd, and move to Decklog and back
#   tests/deploy/kubeadm.sh BINARY follow       three nodes keep real etcd; a namespace and etcd are restored from static pods' backup
#
# Needs root and a Docker engine with containerd, ctr and runc. All images are built here, so nothing is pulled.
#
# The containers share a network without access to others. Everything that the script creates has its process id in the
# name, and is removed at the end. With DECKLOG_KEEP=1, a failure leaves it.
# shellcheck disable=SC2034 # The parts in tests/deploy/kubeadm use the variables.
set -euo pipefail
# shellcheck source=tests/support/members.sh
. "$(dirname "$0")/../support/members.sh"
chart_stories=()
case "${1:+BINARY} ${*:2}" in
  'BINARY ') stories=(init) ;;
  'BINARY chart') stories=(chart) chart_stories=(install) ;;
  # The longest ones begin first.
  'BINARY chart all') stories=(chart) chart_stories=(backup bitnami authorities upgrade quorum sizes stops rendered secrets sidecar majority access install) ;;
  'BINARY chart '*) stories=(chart) chart_stories=("${@:3}") ;;
  'BINARY members') stories=(init members) ;;
  'BINARY move '[13]) stories=(move) ;;
  'BINARY follow') stories=(follow) ;;
  *) echo "usage: tests/deploy/kubeadm.sh BINARY [chart [all | STORY...] | members | move 1 | move 3 | follow]" >&2; exit 2 ;;
esac
binary=$(realpath "$1")

for story in "${chart_stories[@]}"; do
  [[ -f $root/tests/deploy/kubeadm/chart/$story.sh ]] || die "tests/deploy/kubeadm/chart has no story $story"
done
[[ $(id -u) == 0 ]] || die "root is required"
docker version >/dev/null 2>&1 || die "the Docker engine does not answer"
for program in containerd ctr runc; do command -v "$program" >/dev/null || die "$program is missing"; done
needs=(basics iptables etcd kubernetes cni)
[[ ${stories[*]} != *chart* ]] || needs+=(helm coredns)
[[ ${chart_stories[*]} != *backup* ]] || needs+=(seaweedfs)
[[ ${chart_stories[*]} != *upgrade* ]] || needs+=(newest-release)
skipped=$("$root/tests/support/fetch.sh" "${needs[@]}")
[[ -z $skipped ]] || die "micromamba is missing"
kube=$DECKLOG_PEERS/bin

name=decklog-kubeadm-$$
kubeconfig=/etc/kubernetes/admin.conf
on() { docker exec --env "KUBECONFIG=$kubeconfig" "$name-$1" "${@:2}"; } # on NODE COMMAND...
clean_up() {
  jobs -p | xargs --no-run-if-empty kill 2>/dev/null
  if ((status != 0)); then
    on 1 kubectl get pods --all-namespaces --output wide
    on 1 kubectl get events --all-namespaces --field-selector type=Warning
    on 1 tail -n 5 /var/log/kubelet.log
    on 1 bash -c 'tail -n 10 /var/log/pods/kube-system_etcd-*/*/*.log 2>/dev/null'
    echo "load: $(</proc/loadavg)"
    [[ -z ${DECKLOG_KEEP:-} ]] || die "kept: $work, and all in Docker whose name has $name"
  fi >&2
  docker ps --all --quiet --filter "name=^/$name-" | xargs --no-run-if-empty docker rm --force --volumes >/dev/null
  docker network rm "$name" >/dev/null 2>&1
  docker image ls --format '{{.Repository}}:{{.Tag}}' | grep -F "$name/" | xargs docker image rm >/dev/null 2>&1
}
use_work_directory
trap 'exit 1' INT TERM
mkdir "$work/shared"
say() { printf '%4d s  %s\n' "$SECONDS" "$*"; }
# This replaces the shared function, because each attempt starts kubectl, which takes the processors from the nodes.
wait_for() { # wait_for SECONDS COMMAND...
  local deadline=$((SECONDS + $1))
  until "${@:2}" >/dev/null 2>&1; do
    ((SECONDS <= deadline)) || die "no success within $1 s: ${*:2}"
    sleep 3
  done
}

for part in nodes "${stories[@]}"; do
  # shellcheck source=/dev/null
  . "$root/tests/deploy/kubeadm/$part.sh"
done
