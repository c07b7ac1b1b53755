# shellcheck shell=bash disable=SC2034,SC2154
# A store gets a login and client certificates, and no change opens it by mistake.

install --set size=1,auth.enabled=false,tls.clients=false,tls.peers=false
wait_for 120 members
run 'kubectl exec store-0 -- etcdctl user add ann:secret'
closed='--set auth.enabled=true,tls.clients=true,tls.clientCertificates=true'
refused 'would remain disabled' "helm upgrade store \$chart --reuse-values $closed"
run 'password=$(kubectl get secret store-root --output jsonpath={.data.password} | base64 -d)
  for step in "user add root:$password" "user grant-role root root" "auth enable"; do kubectl exec store-0 -- etcdctl $step; done'
upgrade "$closed"
wait_for 120 members
refused 'permission denied' 'kubectl exec store-0 -- etcdctl --user ann:secret get key'

refused 'would be accepted' 'helm upgrade store $chart --reuse-values --set tls.clientCertificates=false'
refused 'would be accepted' 'helm rollback store 1'
run "helm rollback store $(grep -oPm1 'roll back to revision \K\d+' "$log.last")"
upgrade
run 'for file in ca.crt tls.crt tls.key; do
    kubectl get secret store-tls --output "jsonpath={.data.${file/./\\.}}" | base64 -d >$file
  done'
ask='curl --fail --cacert ca.crt https://store.$namespace.svc.cluster.local:2379/version'
run "$ask --cert tls.crt --key tls.key"
refused curl: "$ask"

run 'kubectl create secret generic other --from-literal password=another'
refused "rejects root's password" 'helm upgrade store $chart --reuse-values --set auth.existingSecret=other'
run 'kubectl exec -i store-0 -- etcdctl user passwd root --interactive=false <<<another'
upgrade --set auth.existingSecret=other
wait_for 120 members
