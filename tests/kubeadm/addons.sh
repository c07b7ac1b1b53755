# shellcheck shell=bash disable=SC2154
# A part of tests/kubeadm.sh: what the stories of the chart need in the cluster of init.sh, and their checks.

start_dns() { # start_dns SECONDS: CoreDNS as a process of the node, whose answers are cached for that time
  cat >"$work/shared/Corefile" <<END
. {
  kubernetes cluster.local in-addr.arpa {
    kubeconfig /etc/kubernetes/super-admin.conf
    ttl $1
  }
  cache $1
}
END
  docker exec --detach "$name-1" bash -c 'echo nameserver 127.0.0.1 >/etc/resolv.conf
    exec coredns -conf /shared/Corefile >/var/log/coredns.log 2>&1'
}

# A claim that is deleted leaves its volume unusable, so the next claim gets an empty one.
add_volumes() { # add_volumes PREFIX COUNT [ACCESS]
  local volume
  for volume in $(seq --format "$1-%g" "$2"); do
    cat <<END
---
apiVersion: v1
kind: PersistentVolume
metadata: {name: $volume}
spec:
  capacity: {storage: 8Gi}
  accessModes: [${3:-ReadWriteOnce}]
  local: {path: /volumes/$volume}
  nodeAffinity: {required: {nodeSelectorTerms: [{matchExpressions: [{key: kubernetes.io/hostname, operator: Exists}]}]}}
END
  done >"$work/shared/volumes.yaml"
  run "mkdir /volumes/$1-{1..$2} && kubectl create --filename /shared/volumes.yaml"
}

# Commands run on the node, with the variables of docs/helm.md.
# A busy machine needs longer time limits, and a build without optimization needs cheaper logins.
cat >"$work/shared/patience.yaml" <<END
extraEnv:
  - {name: ETCDCTL_DIAL_TIMEOUT, value: 60s}
  - {name: ETCDCTL_COMMAND_TIMEOUT, value: 60s}
  - {name: ETCD_BCRYPT_COST, value: "4"}
END
patient_helm='helm() { [[ $1 != install ]] || set -- "$@" --values /shared/patience.yaml; command helm "$@" --timeout 10m; }'
run() { # run COMMANDS [VARIABLE=VALUE...]
  on 1 env --chdir /root chart=/shared/chart image="$name/decklog" "${@:2}" \
    bash -eo pipefail -c "$patient_helm; $1" >>"$work/chart.log" 2>&1
}
manual() { # manual HEADING NUMBER [VARIABLE=VALUE...]
  local commands
  commands=$("$root/tests/block.sh" helm.md "$1" "$2")
  run "$commands" "${@:3}"
}
enter_namespace() { # enter_namespace NAME: a new one, which enforces the strictest pod standard
  run "kubectl create namespace $1 && kubectl label namespace $1 pod-security.kubernetes.io/enforce=restricted
    kubectl config set-context --current --namespace $1"
}

# The checks look at the StatefulSet `$set`.
start_writer() { # start_writer URL SECRET ENTRY: with root's password from that entry
  run "mkdir /run/$set && cd /run/$set && touch acknowledged
    kubectl get secret $2 --output 'jsonpath={.data.$3}' | base64 -d >password
    kubectl get secret $set-tls --ignore-not-found --output 'jsonpath={.data.ca\.crt}' | base64 -d >ca.crt"
  docker exec --detach "$name-1" bash -c "echo \$\$ >/run/$set/pid && exec writer.sh $1 /run/$set"
}
stop_writer() { run "kill \$(</run/$set/pid)"; }
acknowledged() { on 1 cat "/run/$set/acknowledged"; }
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
  acknowledged | sed 's|^|/written/|; s/ .*//' | sort >"$work/acknowledged"
  for pod in $(seq --format "$set-%g" 0 $(($1 - 1))); do
    missing=$(on 1 kubectl exec "$pod" -- etcdctl get /written/ --prefix --keys-only | sort |
      comm -23 "$work/acknowledged" -)
    [[ -z $missing ]] || fail "$pod lacks acknowledged writes after $2:" $missing
  done
  [[ $(of_pods '.status.containerStatuses[0].restartCount') != *[1-9]* ]] || fail "a member has exited after $2"
  say "$2: $1 voting, with all $(wc -l <"$work/acknowledged") writes; their longest pause was $(longest_pause) s"
  checked=$EPOCHSECONDS
}
longest_pause() { # since the last check
  acknowledged | awk -v since="${checked:-0}" 'last && $2 > since && $2 - last > most {most = $2 - last} {last = $2} END {print most + 0}'
}
of_pods() { on 1 kubectl get pods --selector statefulset.kubernetes.io/pod-name --output "jsonpath={.items[*]$1}"; }
fail() { echo "kubeadm: $*" >&2; exit 1; }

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
