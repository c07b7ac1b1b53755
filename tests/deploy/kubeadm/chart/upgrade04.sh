# shellcheck shell=bash disable=SC2034,SC2154
# Chart and program of 0.4.0 are upgraded under writes, and rolled back. Those pods wait in preStop while the quorum needs
# them, and have a grace period of an hour.

all_have_grace() { [[ $(of_pods .spec.terminationGracePeriodSeconds) == "$1 $1 $1" ]] || fail "not all pods have $1 s to stop"; }
add_release f974248 released
add_backup_claim
run "kubectl create secret generic backup-key --from-literal key=\$(openssl rand -base64 32)
  helm install store $released --wait --set image.repository=\$image,image.tag=released \
    --set backup.existingClaim=backup,backup.keySecret=backup-key"
start_writer
check 3 "the released chart"

# The record of that chart has neither of these settings.
refused 'Keep backup.keySecret' 'helm upgrade store $chart --reuse-values --set backup.keySecret='
run 'kubectl create secret generic other --from-literal password=another'
refused "rejects root's password" "helm upgrade store \$chart --reuse-values --set image.tag=$tag,auth.existingSecret=other"

manual Upgrade 1 "tag=$tag"
check 3 "the upgrade"
all_run "$tag"
all_have_grace 60

run 'helm rollback store 1 --wait'
check 3 "the rollback to the released chart"
all_run released

run "helm upgrade store $released --reuse-values --wait --set image.tag=$tag"
check 3 "the new image in the released chart"
all_run "$tag"
all_have_grace 3600
run 'kubectl delete pods store-{0,1,2} --timeout 50s'
check 3 "the deletion of all those pods"
[[ -z $(on 1 kubectl get events --field-selector reason=FailedPreStopHook --output name) ]] || fail "a preStop command has failed"

# These are the manual's steps for an old pod whose sidecar would take the whole hour.
run "helm uninstall store
  helm install single $released --wait --set image.repository=\$image,image.tag=released,size=1 --values /shared/sidecar.yaml
  helm upgrade single \$chart --reset-then-reuse-values --set image.tag=$tag,manualRestarts=true
  kubectl delete pod single-0 --grace-period 60 --timeout 2m
  helm upgrade single \$chart --reuse-values --wait --set manualRestarts=false"
all_run "$tag"
say "an old pod with a sidecar is replaced"
