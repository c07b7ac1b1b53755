# shellcheck shell=bash disable=SC2034,SC2154
# No upgrade or rollback stops a second member, and both can repair a member that is down.

is_down() { [[ $(on 1 kubectl get pod "$1" --output 'jsonpath={.status.containerStatuses[0].ready}') == false ]]; }
install
start_writer

# The last member cannot start with this flag.
run 'helm upgrade store $chart --reuse-values --set extraArgs={--log-level=loud}'
wait_for 300 waits_for store-2 loud
run 'helm rollback store --wait'
check 3 "the rollback of a bad upgrade"

# This image has no server.
run "kubectl set image pod/store-0 decklog=$name/kubernetes"
wait_for 300 is_down store-0
refused 'would cost the quorum' 'helm upgrade store $chart --reuse-values --set console=true'
refused 'would cost the quorum' 'helm rollback store 2'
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

# Kubernetes deletes the next pod of a rollout although a lower one has failed.
is_deleted() { [[ -n $(on 1 kubectl get pod "$1" --output 'jsonpath={.metadata.deletionTimestamp}') ]]; }
needed=$(of_pods .metadata.uid | cut -d' ' -f2)
is_replaced() { [[ $(of_pods .metadata.uid) != *"$1"* ]]; }
first=$(of_pods .metadata.uid | cut -d' ' -f3)
run 'kubectl rollout restart statefulset store'
wait_for 300 is_replaced "$first"
run "kubectl set image pod/store-0 decklog=$name/kubernetes"
wait_for 300 is_deleted store-1
if run 'kubectl wait --for delete pod/store-1 --timeout 20s'; then fail "the rollout has stopped a needed member"; fi
# Neither does a second deletion. DNS shows it within 30 s.
run 'kubectl delete pod store-2 --wait=false'
if run 'kubectl wait --for delete pod/store-2 --timeout 60s'; then fail "a second deletion has stopped a needed member"; fi
await_writes
if is_replaced "$needed"; then fail "the rollout has replaced a needed member"; fi
run 'kubectl delete pod store-0; kubectl rollout status statefulset store --timeout 10m'
check 3 "a failure during a rollout"

# Each of two pods that are deleted together sees two ready members. The quota keeps the first one from returning.
run 'kubectl create quota no-pods --hard pods=0'
run 'kubectl delete pod store-1 store-2 --wait=false'
is_one_gone() { (($(of_pods .metadata.uid | wc -w) < 3)); }
wait_for 120 is_one_gone
left=$(of_pods .metadata.name | cut -d' ' -f2 --only-delimited)
[[ -n $left ]] && ! run "kubectl wait --for delete pod/$left --timeout 20s" || fail "two pods have stopped together"
await_writes
needed=$(of_pods .metadata.uid | cut -d' ' -f2)
# A change of the StatefulSet ends the pause after its failed attempts.
run 'kubectl delete quota no-pods; kubectl annotate statefulset store retry=now'
wait_for 300 is_replaced "$needed"
check 3 "the deletion of two pods at once"
