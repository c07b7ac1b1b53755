# shellcheck shell=bash disable=SC2034,SC2154
# Real etcd in the shape of Bitnami's chart moves by docs/helm-move.md.

set=shop-etcd page=helm-move.md
add_image bitnami "$kube/etcd" "$kube/etcdctl" /usr/bin/{bash,ln}
run "helm install shop /shared/bitnami --set image=$name/bitnami --wait
  kubectl exec shop-etcd-0 -- bash -ec 'etcdctl user add root:\$PASSWORD; etcdctl user grant-role root root; etcdctl auth enable'"
start_writer http shop-etcd etcd-root-password
check 3 "the start of etcd"
before=$(members | cut -d, -f1-4)

refused 'no PVC data-other-0' 'helm install other $chart --set takeOver=true,tls.clientCertificates=false'
refused tls.clientCertificates 'helm install other $chart --set extraArgs={--take-over},auth.enabled=false'
manual Migrate 1
manual Migrate 2
check 3 "the move from etcd"
[[ $(members | cut -d, -f1-4) == "$before" ]] || fail "the move has changed the members"
run 'kubectl get events --field-selector reason=FailedPreStopHook | grep shop-etcd'

manual 'Peer TLS' 1
check 3 "the switch to peer TLS"
[[ $(members | grep -c 'https://[^ ]*:2380') == 3 ]] || fail "a peer URL has no TLS"

# The cluster is now like any other. This also tries the values that no other story has.
lose_volumes 0
check 3 "the loss of a volume of etcd"
add_backup_claim
run 'helm upgrade shop-etcd $chart --reuse-values --wait --set size=1,backup.existingClaim=backup,console=true \
    --set serviceAccount.create=true,service.type=NodePort,commonLabels.team=shop'
check 1 "size 1"
wait_for 120 on 1 kubectl exec shop-etcd-0 -- decklog backup verify /backup/shop-etcd
wait_for 60 on 1 curl --fail --location "http://shop-etcd.$namespace.svc.cluster.local:2379/ui"
run 'helm uninstall shop-etcd
  helm install drill $chart --wait --set image.repository=$image,size=1,auth.existingSecret=etcd-root \
    --set restore.existingClaim=backup,restore.from=/restore/shop-etcd,podSecurityContext.runAsUser=1001
  kubectl exec drill-0 -- etcdctl get /written/ --prefix --keys-only | grep -c written'
