# shellcheck shell=bash disable=SC2034,SC2154
# Pods stop when they are deleted, even if the quorum needs them.

evict() { # evict POD: prints the command that asks, as a drain does, whether the pod may be evicted
  echo "kubectl create --raw '/api/v1/namespaces/$namespace/pods/$1/eviction?dryRun=All' --filename - \
    <<<'{\"apiVersion\": \"policy/v1\", \"kind\": \"Eviction\", \"metadata\": {\"name\": \"$1\"}}'"
}
has_ended() { on 1 ctr --namespace k8s.io tasks list >"$log.tasks" && ! grep "$1.*RUNNING" "$log.tasks"; }
is_pending() { [[ $(on 1 kubectl get pod "$1" --output 'jsonpath={.status.phase}') == Pending ]]; }

install
wait_for 300 are_voters 3
run 'kubectl exec store-0 -- etcdctl put colour blue'
run 'for pod in store-{0,1,2}; do kubectl logs --follow --timestamps $pod >$pod.log & done
  kubectl delete pvc --selector app.kubernetes.io/instance=store --wait=false
  kubectl delete pods --selector app.kubernetes.io/instance=store --wait=false
  date +%s >deleted
  wait'
# A spot node may have only 15 s for the whole stop.
for pod in store-{0,1,2}; do
  signalled=$(on 1 grep --max-count 1 SIGTERM "/root/$namespace/$pod.log" | cut -d' ' -f1)
  delay=$(($(date --date "$signalled" +%s) - $(on 1 cat "/root/$namespace/deleted")))
  ((delay < 12)) || fail "$pod has got SIGTERM only after $delay s"
  say "$pod has got SIGTERM after $delay s"
done
wait_for 300 are_voters 3
has_value store-0 colour ''
say "the deletion of all claims and pods has emptied the store"

# No node has room for the new store-2, so the quorum needs both other members.
run 'helm upgrade store $chart --reuse-values --set resources.requests.cpu=4096'
wait_for 300 is_pending store-2
refused 'disruption budget' "$(evict store-1)"
# This lets the next pods start, and leaves store-2 as it is.
run 'helm upgrade store $chart --reuse-values --set resources.requests.cpu=10m,manualRestarts=true'
container=$(container_of store-1)
run 'kubectl delete pod store-1 --wait=false; kubectl delete pod store-1 --force --grace-period 0 --ignore-not-found'
wait_for 30 has_ended "$container"
wait_for 300 run 'kubectl exec store-1 -- etcdctl put colour green'
say "a forced deletion has ended a member, and its successor takes writes"

run 'helm install empty $chart --set image.repository=$image,size=1,expectData=true'
wait_for 300 waits_for empty-0 --expect-data
run "kubectl wait --for jsonpath={.status.phase}=Running pod/empty-0 --timeout 5m; $(evict empty-0)"
say "a member that waits for its data does not block a drain"

is_pending store-2 || fail "store-2 is no longer down"
run 'kubectl delete namespace $namespace --wait=false
  kubectl wait --for delete pod/store-{0,1,2} pod/empty-0 --timeout 60s
  kubectl wait --for delete namespace/$namespace --timeout 5m'
say "the namespace is gone, although a member was down"
