# shellcheck shell=bash disable=SC2034,SC2154
# Rendered manifests, as kubectl and Argo CD apply them. Argo CD itself does not run here.

# Argo CD runs the hooks for upgrades before each sync, also before the first.
sync() { # sync VALUES: prints the commands
  echo "render() { helm template store \$chart --namespace \$namespace --values mine.yaml --set deployedBy=argocd,$1 \"\$@\"; }"
  echo 'render --show-only templates/resize.yaml | tee hook.yaml | grep "hook: .*pre-upgrade"
    job=$(kubectl create --filename hook.yaml --output name)
    kubectl wait $job --for jsonpath={.status.conditions[0].status}=True --timeout 10m
    kubectl logs $job
    result=$(kubectl get $job --output jsonpath={.status.conditions[0].type})
    kubectl delete $job
    [[ $result != Fail* ]]
    render --no-hooks | kubectl apply --filename -'
}
apply() { manual 'Argo CD and Kustomize' 1 "size=$1" "pods=$2" "kubernetes=$version" KUBECONFIG=/etc/kubernetes/admin.conf; }
is_alone() { [[ $(members | wc -l) == 1 ]]; }

secrets='helm template store $chart --namespace $namespace --show-only templates/secrets.yaml | kubectl apply --filename -'
run "$secrets; kubectl get secrets --output yaml >first"
refused immutable "$secrets"
run 'kubectl get secrets --output yaml | cmp - first
  printf "%s\n" "image: {repository: $image}" "tls: {existingSecret: store-tls, peerSecret: store-tls-peers}" "auth: {existingSecret: store-root}" |
    cat - /shared/patience.yaml >mine.yaml'

run "$(sync size=3)"
start_writer
check 3 "the first sync"
refused 'start empty' "$(sync fullnameOverride=other)"
run "$(sync size=1)"
check 1 "the sync of size 1"

apply 3 3
check 3 "kubectl apply of size 3"
apply 1 3
wait_for 300 is_alone
apply 1 1
check 1 "kubectl apply of size 1"
