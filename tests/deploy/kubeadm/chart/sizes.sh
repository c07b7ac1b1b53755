# shellcheck shell=bash disable=SC2034,SC2154
# The cluster and its volumes change their size, under a quota. Changes that cannot work remove no member.

run 'kubectl create quota cpu --hard limits.cpu=20'
install --set resources.limits.cpu=2
start_writer
shrink='helm upgrade store $chart --reuse-values --set size=1'
refused 'start empty' "$shrink,fullnameOverride=other"
refused --cascade=orphan "$shrink,volume.size=16Gi"
refused --cascade=orphan "$shrink,volume.size=16Gi,confirm.volumeSize=16Gi"
refused 'future PVCs' "$shrink,volume.storageClass=fast"
refused 'old domain' "$shrink,clusterDomain=example"
refused 'both CAs' "$shrink,tls.existingSecret=mine"
refused 'a new CA' "$shrink,tls.issuerRef.name=internal"
refused 'Peer TLS' "$shrink,tls.peers=false"
check 3 "the refusals"

# The hook gets no pod until Helm has given up.
run 'kubectl create quota full --hard pods=3; kubectl wait quota/full --for jsonpath={.status.used.pods}=3 --timeout 5m'
refused 'UPGRADE FAILED' "$shrink,hook.activeDeadlineSeconds=20 --timeout 10s"
run 'kubectl wait job/store-resize --for condition=Failed --timeout 5m; kubectl delete quota full'
check 3 "a hook that could not start"

for size in 5 3 1; do
  manual Scale 1 "size=$size"
  check "$size" "size $size"
done
run 'helm rollback store --wait'
check 3 "the rollback to size 3"
run 'helm rollback store --wait'
check 1 "the rollback to size 1"

pods=$(of_pods .metadata.uid)
manual Upgrade 2
refused 'volumeSize would change' 'helm rollback store'
check 1 "the larger volumes"
[[ $(of_pods .metadata.uid) == "$pods" ]] || fail "the larger volumes have restarted pods"

# Before Kubernetes 1.34, too, the last member keeps its pod. This copy takes every version for old, and starts no member.
template() { on 1 kubectl get statefulset old --output 'jsonpath={.spec.template}'; }
run 'cp --recursive $chart old && sed --in-place "s/<1.34-0/<9.0-0/" old/templates/_member.tpl
  helm install old ./old --set image.repository=$image,volume.storageClass=none'
before=$(template)
run 'helm upgrade old ./old --reuse-values --no-hooks --set size=1'
[[ $before == *initialDelaySeconds* && $(template) == "$before" ]] || fail "size 1 would restart the last member"
