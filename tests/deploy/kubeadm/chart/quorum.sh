# shellcheck shell=bash disable=SC2034,SC2154
# While a member is down, no upgrade or rollback begins to restart the others, and both can repair that member.

is_down() { [[ $(on 1 kubectl get pod "$1" --output 'jsonpath={.status.containerStatuses[0].ready}') == false ]]; }
install
start_writer

# The last member cannot start with this flag.
run 'helm upgrade store $chart --reuse-values --set extraArgs={--log-level=loud}'
wait_for 300 waits_for store-2 loud
# With --wait, Helm 4 fails if it sees the crashing pod before Kubernetes has replaced it.
run 'helm rollback store'
check 3 "the rollback of a bad upgrade"

# This image has no server.
run "kubectl set image pod/store-0 decklog=$name/kubernetes"
wait_for 300 is_down store-0
refused 'would cause quorum loss' 'helm upgrade store $chart --reuse-values --set console=true'
refused 'would cause quorum loss' 'helm rollback store 2'
# This ends the pending rollback. --rollback-on-failure does the same after a refused upgrade.
run 'helm rollback store 3'
await_writes

others=$(of_pods .metadata.uid | cut -d' ' -f2-)
run 'helm upgrade store $chart --reuse-values --set console=true,manualRestarts=true && kubectl delete pod store-0'
check 3 "the repair with manualRestarts"
[[ $(of_pods .metadata.uid) == *"$others" ]] || fail "manualRestarts has restarted pods"
[[ $(of_pods '.spec.containers[0].args') == *--enable-ui* ]] || fail "store-0 lacks the new settings"

run 'kubectl scale statefulset store --replicas 0; kubectl wait --for delete pod/store-{0,1,2} --timeout 5m
  helm rollback store 3 --wait --force-conflicts
  kubectl get statefulset store --output jsonpath={.spec.updateStrategy.type} | grep RollingUpdate'
check 3 "the rollback of a stopped cluster"

# Kubernetes continues a rollout although a lower pod has failed. That pauses the store, but loses no write.
is_replaced() { [[ $(of_pods .metadata.uid) != *"$1"* ]]; }
first=$(of_pods .metadata.uid | cut -d' ' -f3)
run 'kubectl rollout restart statefulset store'
wait_for 300 is_replaced "$first"
run "kubectl set image pod/store-0 decklog=$name/kubernetes"
run 'kubectl rollout status statefulset store --timeout 10m'
check 3 "a failure during a rollout"
