#!/usr/bin/env bash
# Runs real kubeadm clusters in containers, with Decklog in the etcd pod. It has TLS and client certificates.
#
#   tests/deploy/kubeadm.sh BINARY              one node: the store is killed and restarts, pods run, everything is ready
#   tests/deploy/kubeadm.sh BINARY chart        the Helm chart is installed, and a member loses its volume
#   tests/deploy/kubeadm.sh BINARY chart all    all that docs/helm*.md describe; DECKLOG_JOBS stories run at once, by default 4
#   tests/deploy/kubeadm.sh BINARY chart STORY...   some of those in tests/deploy/kubeadm/chart
#   tests/deploy/kubeadm.sh BINARY members      after the first: two nodes join, one member is upgraded, and one node leaves
#   tests/deploy/kubeadm.sh BINARY move NODES   1 or 3 nodes begin with real etcd, and move to Decklog and back
#
# Needs root and a Docker engine with containerd, ctr, runc and iptables. All images are built here, so
# nothing is pulled. tests/kubernetes.sh fetches Kubernetes into $DECKLOG_PEERS or target/peers, if it is missing.
#
# The containers share a network without access to others. Everything that the script creates has its process id in the
# name, and is removed at the end. With DECKLOG_KEEP=1, a failure leaves it.
# shellcheck disable=SC2034 # The parts in tests/deploy/kubeadm use the variables.
set -euo pipefail
root=$(cd "$(dirname "$0")/../.." && pwd)
chart_stories=()
case "${1:+BINARY} ${*:2}" in
  'BINARY ') stories=(init) ;;
  'BINARY chart') stories=(chart) chart_stories=(install) ;;
  # The longest ones begin first.
  'BINARY chart all') stories=(chart) chart_stories=(backup bitnami upgrade04 authorities upgrade quorum sizes stops rendered secrets sidecar majority access install) ;;
  'BINARY chart '*) stories=(chart) chart_stories=("${@:3}") ;;
  'BINARY members') stories=(init members) ;;
  'BINARY move '[13]) stories=(move) ;;
  *) echo "usage: tests/deploy/kubeadm.sh BINARY [chart [all | STORY...] | members | move 1 | move 3]" >&2; exit 2 ;;
esac
binary=$(realpath "$1")
peers=${DECKLOG_PEERS:-$root/target/peers}

cannot_run() { echo "kubeadm: cannot run: $*" >&2; exit 1; }
for story in "${chart_stories[@]}"; do
  [[ -f $root/tests/deploy/kubeadm/chart/$story.sh ]] || cannot_run "tests/deploy/kubeadm/chart has no story $story"
done
[[ $(id -u) == 0 ]] || cannot_run "root is required"
docker version >/dev/null 2>&1 || cannot_run "the Docker engine does not answer"
for program in containerd ctr runc iptables; do command -v "$program" >/dev/null || cannot_run "$program is missing"; done
"$root/tests/kubernetes.sh" "$peers" >/dev/null
"$root/tests/peers.sh" "$peers" >/dev/null
[[ ${stories[*]} != *chart* ]] || "$root/tests/old_clients.sh" "$peers" >/dev/null # has CoreDNS
[[ ${chart_stories[*]} != *backup* ]] || "$root/tests/s3.sh" "$peers" >/dev/null
[[ ${chart_stories[*]} != *upgrade* || -n ${DECKLOG_RELEASED:-} ]] || "$root/tests/released.sh" "$peers" >/dev/null
kube=$(cd "$peers/bin" && pwd)

name=decklog-kubeadm-$$
work=$(mktemp -d)
mkdir "$work/shared"
kubeconfig=/etc/kubernetes/admin.conf
on() { docker exec --env "KUBECONFIG=$kubeconfig" "$name-$1" "${@:2}"; } # on NODE COMMAND...
clean() {
  local status=$?
  trap - EXIT
  jobs -p | xargs --no-run-if-empty kill 2>/dev/null || true
  if ((status != 0)); then
    tail -n 15 "$work"/*.log
    on 1 kubectl get pods --all-namespaces --output wide
    on 1 kubectl get events --all-namespaces --field-selector type=Warning
    on 1 tail -n 5 /var/log/kubelet.log
    on 1 bash -c 'tail -n 10 /var/log/pods/kube-system_etcd-*/*/*.log 2>/dev/null'
    echo "load: $(</proc/loadavg)"
    [[ -z ${DECKLOG_KEEP:-} ]] || { echo "kept: $work, and all in Docker whose name has $name"; exit "$status"; }
  fi >&2 || true
  docker ps --all --quiet --filter "name=^/$name-" | xargs --no-run-if-empty docker rm --force --volumes >/dev/null || true
  docker network rm "$name" >/dev/null 2>&1 || true
  docker image ls --format '{{.Repository}}:{{.Tag}}' | grep -F "$name/" | xargs docker image rm >/dev/null 2>&1 || true
  rm -rf "$work"
  exit "$status"
}
trap clean EXIT
trap 'exit 1' INT TERM
say() { printf '%4d s  %s\n' "$SECONDS" "$*"; }
wait_for() { # wait_for SECONDS COMMAND...
  local deadline=$((SECONDS + $1))
  until "${@:2}" >/dev/null 2>&1; do
    if ((SECONDS > deadline)); then
      echo "kubeadm: no success within $1 s: ${*:2}" >&2
      exit 1
    fi
    # Each attempt starts kubectl, which takes the processors from the nodes.
    sleep 3
  done
}

for part in nodes "${stories[@]}"; do
  # shellcheck source=/dev/null
  . "$root/tests/deploy/kubeadm/$part.sh"
done
