# shellcheck shell=bash disable=SC2154,SC2034
# A part of tests/deploy/kubeadm.sh for the stories that restore a namespace, `shop`, by the commands of the manual.

# shellcheck source=tests/manual/recipes/pages.sh
. "$root/tests/manual/recipes/pages.sh"

# As in tests/manual/recipes, a command gets only the variables that earlier ones have exported on its host.
execute_on() { # execute_on NODE COMMAND
  local shell='cd && : >>.variables && . ./.variables && trap "export -p >~/.variables" EXIT && eval "$0"'
  output=$(on "$1" timeout "$limit" env ETCDCTL_{DIAL,COMMAND}_TIMEOUT=20s bash -c "$shell" "$2" 2>&1)
}

shop() { on 1 kubectl --namespace shop "$@"; }
objects() { shop get deployments,configmaps,secrets --output custom-columns=:.metadata.name,:.data; }
uids() { shop get deployments,replicasets,configmaps,secrets --output custom-columns=:.metadata.name,:.metadata.uid; }
pods_run() { local pod; for pod in $(shop get pods --output name); do shop exec "$pod" -- tail --version || return; done; }

create_shop() {
  {
    on 1 kubectl create namespace shop
    shop create configmap prices --from-literal tea=3
    shop create secret generic till --from-literal code=4711
    shop create deployment waiting --image="$pause" --replicas=2
  } >/dev/null
  wait_for 300 shop rollout status deployment/waiting --timeout=10s
  objects >"$work/objects"
}

# A restored status may already say that the pods run. One more shows that the controllers work on these objects.
check_shop() { # check_shop REPLICAS
  wait_for 300 shop scale deployment/waiting --replicas="$1"
  wait_for 300 shop rollout status deployment/waiting --timeout=10s
  wait_for 300 pods_run
  objects | diff "$work/objects" -
}
