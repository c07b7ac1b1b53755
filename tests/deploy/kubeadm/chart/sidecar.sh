# shellcheck shell=bash disable=SC2034,SC2154
# Neither a sidecar that ignores SIGTERM nor a member that hangs keeps a pod beyond its grace period.

install --set size=1 --values /shared/sidecar.yaml
wait_for 120 run 'kubectl exec store-0 -- etcdctl put colour blue'
upgrade --set console=true,terminationGracePeriodSeconds=10 --timeout 4m
[[ $(of_pods .spec.terminationGracePeriodSeconds) == 10 ]] || fail "the upgrade has not replaced the pod"
say "the upgrade has replaced a pod with a sidecar"

# This time limit is below the default grace period.
run "ctr --namespace k8s.io tasks kill --signal STOP $(container_of store-0); kubectl delete pod store-0 --timeout 50s"
wait_for 300 members
has_value store-0 colour blue
say "a member that hung is replaced"
