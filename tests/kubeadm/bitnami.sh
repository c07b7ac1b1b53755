# shellcheck shell=bash disable=SC2034,SC2154
# A story of tests/kubeadm.sh, which continues chart.sh: real etcd in the shape of Bitnami's chart moves by docs/helm.md.

stop_writer
run 'helm uninstall store'
set=shop-etcd
heading="From Bitnami's chart"
cp --recursive "$root/tests/kubeadm/bitnami" "$work/shared"
"$root/deploy/image.sh" "$kube/etcd" "$name/bitnami" "$kube/etcdctl" /usr/bin/{bash,ln} >/dev/null
docker save --output "$work/shared/bitnami.tar" "$name/bitnami"
run 'ctr --namespace k8s.io images import /shared/bitnami.tar'
add_volumes bitnami 3
enter_namespace shop

run "helm install shop /shared/bitnami --set image=$name/bitnami --wait
  kubectl exec shop-etcd-0 -- bash -ec 'etcdctl user add root:\$PASSWORD; etcdctl user grant-role root root; etcdctl auth enable'"
start_writer http://shop-etcd.shop.svc.cluster.local:2379 shop-etcd etcd-root-password
check 3 "the start of etcd"
before=$(members | cut -d, -f1-4)

manual "$heading" 1
manual "$heading" 2
check 3 "the move from etcd"
[[ $(members | cut -d, -f1-4) == "$before" ]] || fail "the move has changed the members"
run 'kubectl get events --field-selector reason=FailedPreStopHook | grep shop-etcd'

manual "$heading" 3
check 3 "the switch to peer TLS"
[[ $(members | grep -c 'https://[^ ]*:2380') == 3 ]] || fail "a peer URL has no TLS"

# The cluster is now like any other. This also tries the values that no other story has.
add_volumes shared 1 ReadWriteMany
add_volumes fourth 1
run 'kubectl create --filename - <<<"{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: backup},
    spec: {accessModes: [ReadWriteMany], resources: {requests: {storage: 8Gi}}}}"
  helm upgrade shop "$chart" --reuse-values --wait --set backup.existingClaim=backup,console=true'
wait_for 120 on 1 kubectl exec shop-etcd-0 -- decklog backup verify /backup/shop-etcd
wait_for 60 on 1 curl --fail --location http://shop-etcd.shop.svc.cluster.local:2379/ui
lose_volumes 0
check 3 "the loss of a volume of etcd"
run 'helm upgrade shop "$chart" --reuse-values --wait --set size=1'
check 1 "size 1"
