# shellcheck shell=bash disable=SC2034,SC2154
# Certificate and password change, and outlive a rollback and the release.

install
start_writer
for host in store-1.store-headless{,".$namespace",".$namespace.svc"} store localhost; do
  run "kubectl exec store-0 -- etcdctl --endpoints https://$host:2379 get key"
done
has_two_cas store-tls-peers

certificate() { on 1 kubectl get secret "$1" --output 'jsonpath={.data.tls\.crt}' | base64 -d; }
is_served() { # is_served HOST:PORT SECRET: whether that port has the certificate of the Secret
  [[ $(on 1 bash -c "openssl s_client -connect $1 </dev/null 2>/dev/null | openssl x509") == "$(certificate "$2")" ]]
}
old=$(certificate store-tls) old_peer=$(certificate store-tls-peers) pods=$(of_pods .metadata.uid)
manual "Change the root password" 1
run "kubectl get secret store-root --output 'jsonpath={.data.password}' | base64 -d >$writer/password"
manual Certificates 1
[[ $(certificate store-tls) != "$old" && $(certificate store-tls-peers) != "$old_peer" ]] || fail "a certificate is not new"
for host in store-{0,1,2}.store-headless."$namespace".svc.cluster.local; do
  wait_for 300 is_served "$host:2379" store-tls
  wait_for 300 is_served "$host:2380" store-tls-peers
done
check 3 "the new certificate and password"
[[ $(of_pods .metadata.uid) == "$pods" ]] || fail "they have restarted pods"

run 'helm rollback store 1 --wait'
kill_pods 1
check 3 "the rollback"

run 'helm uninstall store; kubectl wait --for delete pod/store-{0,1,2} --timeout 5m'
manual Install 1
check 3 "uninstall and install"
