# shellcheck shell=bash disable=SC2154
# A story of tests/deploy/kubeadm.sh: a new cluster, in which Decklog has the image name of etcd.

previous=v1.$(($(cut -d. -f2 <<<"$version") - 1)).0
old_etcd=$("$kube/kubeadm" config images list --kubernetes-version "$previous" | grep /etcd:)
"$root/deploy/image.sh" "$binary" "$name/etcd" >/dev/null
tags+=("$name/etcd=$etcd" "$name/etcd=$old_etcd")
prepare "$name/etcd"
init "$etcd"

# kubelet registers its static pods after kubeadm has ended. A registration without a store would hang, and delay the
# store's restart by a minute.
wait_for 120 on 1 kubectl get pod --namespace kube-system {etcd,kube-apiserver,kube-controller-manager,kube-scheduler}-node-1
on 1 kubectl create deployment waiting --image="$pause" --replicas=5 >/dev/null
on 1 bash -c 'kill -KILL "$(pidof etcd)"'
wait_for 120 on 1 kubectl create configmap after
say "the store was killed, and Kubernetes writes again"

wait_for 120 on 1 kubectl rollout status deployment/waiting --timeout=10s
say "5 pods run"
restarts() {
  on 1 kubectl get pod etcd-node-1 --namespace kube-system --output 'jsonpath={.status.containerStatuses[0].restartCount}'
}
has_restarted() { [[ $(restarts) -ge 1 ]]; }
wait_for 120 has_restarted
wait_for 180 all_ready 1
[[ $(restarts) == 1 ]] || die "the store has restarted $(restarts) times instead of once"
say "the node is Ready, and so are all parts of Kubernetes"
