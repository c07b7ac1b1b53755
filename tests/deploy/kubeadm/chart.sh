# shellcheck shell=bash disable=SC2034,SC2154
# A part of tests/deploy/kubeadm.sh: one node with DNS and volumes, on which each story of chart/ gets its own namespace.
# The stories mostly wait for Kubernetes, so several run at once.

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
  capacity: {storage: 16Gi}
  accessModes: [${3:-ReadWriteOnce}]
  local: {path: /volumes/$volume}
  nodeAffinity: {required: {nodeSelectorTerms: [{matchExpressions: [{key: kubernetes.io/hostname, operator: Exists}]}]}}
END
  done >"$work/shared/volumes.yaml"
  on 1 bash -c "mkdir /volumes/$1-{1..$2} && kubectl create --filename /shared/volumes.yaml" >/dev/null
}

add_image() { # add_image NAME BINARY [PROGRAM...]
  "$root/deploy/image.sh" "$2" "$name/$1" "${@:3}" >/dev/null
  docker save "$name/$1" | docker exec --interactive "$name-1" ctr --namespace k8s.io images import - >/dev/null
}

add_release() { # add_release COMMIT TAG: adds the image of that release, and sets $released to the path of its chart
  mkdir "$work/shared/$1"
  git -C "$root" archive "$1" deploy | tar --extract --directory "$work/shared/$1"
  xz --decompress <"${DECKLOG_RELEASED:-$DECKLOG_PEERS/released}/$1/decklog.xz" >"$work/$1"
  chmod +x "$work/$1"
  add_image "decklog:$2" "$work/$1"
  released=/shared/$1/deploy/chart
}

tell() { # tell STORY: in a subshell
  story=$1 namespace=$1-$BASHPID set=store
  log=$work/$namespace.out writer=/run/$namespace kubeconfig=/root/$namespace/kubeconfig
  # shellcheck disable=SC2317 # The story calls it.
  say() { printf '%4d s  %s: %s\n' "$SECONDS" "$story" "$*"; }
  trap end_story EXIT
  on 1 install -D -m 0600 /etc/kubernetes/admin.conf "$kubeconfig"
  run 'kubectl create namespace $namespace && kubectl config set-context --current --namespace $namespace
    kubectl label namespace $namespace pod-security.kubernetes.io/enforce=restricted
    kubectl wait --for create configmap/kube-root-ca.crt --timeout 5m'
  # shellcheck source=/dev/null
  . "$root/tests/deploy/kubeadm/chart/$story.sh"
  touch "$log.passed"
}
end_story() {
  set +e
  on 1 rm -rf "$writer"
  if [[ -e $log.passed ]]; then say passed; else
    say "FAILED
$(tail -n 15 "$log"; on 1 kubectl get pods; on 1 bash -c "tail -n 6 /var/log/pods/${namespace}_*/*/*.log" | cut -c -600)" >&2
    [[ -z ${DECKLOG_KEEP:-} ]] || return
  fi
  run 'kubectl delete namespace $namespace --wait=false --ignore-not-found'
}

"$root/deploy/image.sh" "$binary" "$name/etcd" >/dev/null
tags+=("$name/etcd=$etcd")
prepare "$name/etcd"
init "$etcd"
tag=$(sed -n 's/^appVersion: //p' "$root/deploy/chart/Chart.yaml")
add_image "decklog:$tag" "$binary"
cp --recursive --dereference "$root/deploy/chart" "$root"/tests/deploy/kubeadm/{writer.sh,bitnami} "$work/shared"
start_dns 30
add_volumes own $((8 + 6 * ${#chart_stories[@]}))
add_volumes shared 2 ReadWriteMany
wait_for 300 all_ready 1
# shellcheck source=/dev/null
. "$root/tests/deploy/kubeadm/releases.sh"

for story in "${chart_stories[@]}"; do
  while (($(jobs -pr | wc -l) >= ${DECKLOG_JOBS:-4})); do sleep 1; done
  tell "$story" &
done
wait
for story in "${chart_stories[@]}"; do compgen -G "$work/$story-*.passed" >/dev/null || fail "the story has failed"; done
say "all stories have passed"
