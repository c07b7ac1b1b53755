# shellcheck shell=bash disable=SC2154
# A part of tests/deploy/kubeadm.sh: the commands and checks of the stories in chart/.

# Commands run on the node, in the folder and the namespace of their story, with the variables of docs/helm.md.
# A busy machine needs longer time limits, and a build without optimization needs cheaper logins.
cat >"$work/shared/patience.yaml" <<END
extraEnv:
  - {name: ETCDCTL_DIAL_TIMEOUT, value: 60s}
  - {name: ETCDCTL_COMMAND_TIMEOUT, value: 60s}
  - {name: ETCD_BCRYPT_COST, value: "4"}
  - {name: ETCD_HEARTBEAT_INTERVAL, value: "500"}
  - {name: ETCD_ELECTION_TIMEOUT, value: "3000"}
END
# As the first process of its container, this sidecar ignores SIGTERM.
cat >"$work/shared/sidecar.yaml" <<END
sidecars:
  - name: tail
    image: $name/kubernetes
    imagePullPolicy: Never
    securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
END
patient_helm='helm() {
  [[ $1 != install ]] || set -- "$@" --values /shared/patience.yaml
  [[ $1 == get ]] || set -- "$1" --timeout 15m "${@:2}"
  command helm "$@"
}'
run() { # run COMMANDS [VARIABLE=VALUE...]
  on 1 env --chdir "/root/$namespace" namespace="$namespace" chart=/shared/chart image="$name/decklog" "${@:2}" \
    bash -eo pipefail -c "$patient_helm; $1" >>"$log" 2>&1
}
manual() { # manual HEADING NUMBER [VARIABLE=VALUE...]
  local commands
  commands=$("$root/tests/manual/block.sh" "${page:-helm.md}" "$1" "$2")
  run "$commands" "${@:3}"
}
install() { run "helm install store \$chart --set image.repository=\$image --wait $*"; }
upgrade() { run "helm upgrade store \$chart --reuse-values --wait $*"; }
refused() { # refused CAUSE COMMANDS: they fail for that cause, and no pod is replaced
  local before
  before=$(of_pods .metadata.uid)
  : >"$log.last"
  if log=$log.last run "$2"; then fail "this is not refused: $2"; fi
  grep --quiet --fixed-strings -- "$1" "$log.last" || fail "'$2' does not say '$1': $(<"$log.last")"
  [[ $(of_pods .metadata.uid) == "$before" ]] || fail "'$2' has replaced pods"
  say "refused: $1"
}
waits_for() { [[ $(on 1 kubectl logs "$1") == *"$2"* ]]; } # waits_for POD TEXT
has_value() { # has_value POD KEY VALUE
  local found
  found=$(on 1 kubectl exec "$1" -- etcdctl get "$2" --print-value-only)
  [[ $found == "$3" ]] || fail "$2 is '$found' in $1, instead of '$3'"
}

# The certificate for clients has all names of a member, so only its CA can keep it out.
ask_peer_port() { # ask_peer_port SECRET NUMBER
  run "for file in crt key; do kubectl get secret $1 --output \"jsonpath={.data.tls\\.\$file}\" | base64 -d >asking.\$file; done
    curl -sS --fail --insecure --cert asking.crt --key asking.key https://store-$2.store-headless.$namespace.svc.cluster.local:2380/version"
}
refuses_clients() { ! ask_peer_port store-tls "$2" && ask_peer_port "$1" "$2"; }
has_two_cas() { # has_two_cas SECRET: the peer ports accept the certificate of that Secret, but not the one for clients
  local number
  for number in 0 1 2; do wait_for 300 refuses_clients "$1" "$number"; done
  say "the peer ports refuse the certificate for clients"
}

# The checks look at the StatefulSet `$set`.
start_writer() { # start_writer [SCHEME SECRET ENTRY]: with root's password from that entry
  run "mkdir $writer && cd $writer && touch acknowledged
    kubectl get secret ${2:-$set-root} --output 'jsonpath={.data.${3:-password}}' | base64 -d >password
    kubectl get secret $set-tls --ignore-not-found --output 'jsonpath={.data.ca\.crt}' | base64 -d >ca.crt"
  docker exec --detach "$name-1" writer.sh "${1:-https}://$set.$namespace.svc.cluster.local:2379" "$writer"
}
acknowledged() { on 1 cat "$writer/acknowledged"; }
has_written() { (($(acknowledged | wc -l) >= $1)); }
await_writes() { wait_for 300 has_written $(($(acknowledged | wc -l) + 3)); }
members() { on 1 kubectl exec "$set-0" -- etcdctl member list; }
are_voters() { # are_voters SIZE: whether exactly the wanted pods exist, are ready, and vote
  local wanted
  wanted=$(seq --format "$set-%g" 0 $(($1 - 1)))
  [[ $(on 1 kubectl get pods --selector statefulset.kubernetes.io/pod-name --no-headers |
    awk '{print $1 ($2 $3 == "1/1Running" ? "" : " is not ready")}') == "$wanted" ]] &&
    [[ $(members | awk -F ', ' '{print $3 ($6 == "false" ? "" : " learns")}' | sort) == "$wanted" ]]
}
check() { # check SIZE EVENT: the cluster has that size, takes writes, and each member has all acknowledged ones
  local pod missing
  wait_for 300 are_voters "$1"
  await_writes
  acknowledged | sed 's|^|/written/|; s/ .*//' | sort >"$log.acknowledged"
  for pod in $(seq --format "$set-%g" 0 $(($1 - 1))); do
    missing=$(on 1 kubectl exec "$pod" -- etcdctl get /written/ --prefix --keys-only | sort |
      comm -23 "$log.acknowledged" -)
    [[ -z $missing ]] || fail "$pod lacks acknowledged writes after $2:" $missing
  done
  [[ $(of_pods '.status.containerStatuses[0].restartCount') != *[1-9]* ]] || fail "a member has exited after $2"
  say "$2: $1 voting, with all $(wc -l <"$log.acknowledged") writes; their longest pause was $(longest_pause) s"
  checked=$EPOCHSECONDS
}
longest_pause() { # since the last check
  acknowledged | awk -v since="${checked:-0}" 'last && $2 > since && $2 - last > most {most = $2 - last} {last = $2} END {print most + 0}'
}
of_pods() { on 1 kubectl get pods --selector statefulset.kubernetes.io/pod-name --output "jsonpath={.items[*]$1}"; }
all_run() { [[ $(of_pods '.spec.containers[0].image' | xargs -n 1 | sort -u) == "$name/decklog:$1" ]] || fail "not all run $1"; }
container_of() { # container_of POD: the id of its member's container
  on 1 kubectl get pod "$1" --output 'jsonpath={.status.containerStatuses[0].containerID}' | sed 's|.*/||'
}
fail() { die "$story: $*"; }

# The writer gets no answer meanwhile, so it adds no line.
forgive_since() { # forgive_since TIME: later writes may be lost
  run "awk '\$2 < $1' $writer/acknowledged >$writer/kept && mv $writer/kept $writer/acknowledged"
}
add_backup_claim() {
  run 'kubectl create --filename - <<<"{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: backup},
    spec: {accessModes: [ReadWriteMany], resources: {requests: {storage: 8Gi}}}}"'
}
lose_volumes() { # lose_volumes NUMBER...
  run "kubectl delete --wait=false persistentvolumeclaims ${*/#/data-$set-}"
  kill_pods "$@"
}
# The members get no time to stop, and their successors get other addresses.
kill_pods() { # kill_pods NUMBER...
  local pods=("${@/#/$set-}")
  run "for id in \$(kubectl get pods ${pods[*]} --output json | grep -oP 'containerd://\K\w+'); do
      ctr --namespace k8s.io tasks kill --signal STOP \$id && ids+=(\$id)
    done
    kubectl delete pods ${pods[*]} --grace-period 0 --force
    for id in \${ids[@]}; do ctr --namespace k8s.io tasks kill --signal KILL \$id || true; done"
}
