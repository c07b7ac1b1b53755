# shellcheck shell=bash disable=SC2154
# A story of tests/kubeadm.sh, which continues chart.sh: faults, and the changes of docs/helm.md, while a client writes.

add_volumes second 2

kill_pods 0 1 2
check 3 "the kill of all pods"

for size in 1 3 5 3 1 3; do
  manual Scale 1 "size=$size"
  check "$size" "size $size"
done

run 'helm rollback store --wait'
check 1 "the rollback to size 1"
run 'helm rollback store --wait'
check 3 "the rollback to size 3"

run 'kubectl scale statefulset store --replicas 0; kubectl wait --for delete pod/store-{0,1,2} --timeout 5m
  kubectl scale statefulset store --replicas 3'
check 3 "the stop of all pods"

manual Upgrade 1 tag=latest
[[ $(of_pods '.spec.containers[0].image') == "$name/decklog:latest $name/decklog:latest $name/decklog:latest" ]]
check 3 "the rolling upgrade"

certificate() { on 1 kubectl get secret store-tls --output 'jsonpath={.data.tls\.crt}' | base64 -d; }
is_served() { # is_served HOST:PORT: whether that port has the certificate of the Secret
  [[ $(on 1 bash -c "openssl s_client -connect $1 </dev/null 2>/dev/null | openssl x509") == "$(certificate)" ]]
}
old=$(certificate) pods=$(of_pods .metadata.uid)
manual Certificates 1
[[ $(certificate) != "$old" ]] || fail "the certificate is not new"
for port in store-{0,1,2}.store-headless.apps.svc.cluster.local:{2379,2380}; do wait_for 300 is_served "$port"; done
[[ $(of_pods .metadata.uid) == "$pods" ]] || fail "the new certificate has restarted pods"
kill_pods 1
check 3 "the new certificate"

run 'helm uninstall store; kubectl wait --for delete pod/store-{0,1,2} --timeout 5m'
manual Install 1
check 3 "uninstall and install"
