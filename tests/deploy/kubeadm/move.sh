# shellcheck shell=bash disable=SC2154
# A story of tests/deploy/kubeadm.sh: a cluster begins on real etcd, and moves to Decklog and back by the commands of
# docs/migrating.md. No pod of its workload may restart, and no write may be lost.

count=$3
mapfile -t nodes < <(seq "$count")
use_real_etcd
image=localhost/$name/etcd:$etcd_version-0

# The numbers of the blocks in the manual.
build=1 open_shell=2 check=3 take_over=4 finish=5 allow_return=6 give_back=7 remove_export=8
block() { "$root/tests/manual/block.sh" migrating.md kubeadm "$1" | sed "s/--to 3\.[0-9]*/--to ${etcd_version%.*}/"; }
# An operator keeps one shell on each node. Here, each command gets the directory and the variables anew.
in_shell() { # in_shell NODE COMMANDS
  on "$1" env "image=$image" bash -ec "$(block "$open_shell" | grep -E '^(cd|export) ')"$'\n'"$2"
}
follow() { # follow NODE BLOCK
  local commands
  commands=$(block "$2")
  in_shell "$1" "$commands" >>"$work/manual.log" 2>&1
}
if_several() { ((count == 1)) || "$@"; }

runs() { # runs NODE PROGRAM: whether the status shows that, and lets the next member stop
  local shown
  shown=$(in_shell "$1" 'decklog move status' 2>&1) || ((count == 1)) || return
  echo "$shown" >"$work/status.log"
  grep -q "node-$1 .* $2 [0-9]" <<<"$shown"
}
member_process() { on "$1" pgrep --exact etcd; }
is_replaced() { local now; now=$(member_process "$1") && [[ $now != "$2" ]]; } # is_replaced NODE PROCESS
# The containers of the workload, as Kubernetes and as each node sees them.
workload() {
  local node status='.status.containerStatuses[0]'
  on 1 kubectl get pods --no-headers --output \
    "custom-columns=:.metadata.uid,:.spec.nodeName,:$status.containerID,:$status.restartCount,:$status.ready"
  for node in "${nodes[@]}"; do on "$node" pgrep --full 'tail -F /workload'; done
}
written=0
write() { on 1 kubectl create configmap "step-$1" || on 1 kubectl get configmap "step-$1"; }
edit_manifests() { # edit_manifests BLOCK PROGRAM: one node after the other
  local node before began
  for node in "${nodes[@]}"; do
    before=$(member_process "$node") began=$SECONDS
    follow "$node" "$1"
    wait_for 300 is_replaced "$node" "$before"
    wait_for 300 runs "$node" "$2"
    say "node $node runs $2, $((SECONDS - began)) s after the edit"
    wait_for 300 write $((written += 1))
  done
  wait_for 300 all_ready "$count"
  workload | diff "$work/workload" -
  [[ $(on 1 kubectl get configmaps --output name | grep -c /step-) == "$written" ]]
  say "all nodes are Ready, all writes are there, and no pod of the workload has restarted"
}

cp "$binary" "$work/shared/decklog"
ln -s "$root/deploy" "$work/shared"
(cd "$work/shared" && PATH=$PWD:$PATH image=$image bash -ec "$(block "$build")" >/dev/null)
prepare
init "$etcd"
for node in "${nodes[@]:1}"; do join "$node"; done
wait_for 300 all_ready "$count"
on 1 kubectl create deployment waiting --image="$pause" --replicas=6 -- tail -F /workload >/dev/null
wait_for 300 on 1 kubectl rollout status deployment/waiting --timeout=10s
workload >"$work/workload"
for node in "${nodes[@]}"; do
  on "$node" env --chdir /shared bash -ec "$(block "$open_shell")" >>"$work/manual.log" 2>&1
  wait_for 60 runs "$node" etcd
done
say "6 pods run on etcd $etcd_version"

if_several follow 1 "$check"
edit_manifests "$take_over" Decklog
if_several follow 1 "$finish"
if_several grep -q 'The move is finished' "$work/manual.log"
on 1 kubectl create deployment later --namespace kube-public --image="$pause" --replicas=2 >/dev/null
wait_for 300 on 1 kubectl rollout status deployment/later --namespace kube-public --timeout=10s
say "the move is finished, and Kubernetes starts new pods"

if_several follow 1 "$allow_return"
edit_manifests "$give_back" etcd
# One node is enough to show that the original manifest works again.
before=$(member_process "$count")
follow "$count" "$remove_export"
wait_for 300 is_replaced "$count" "$before"
wait_for 300 runs "$count" etcd
wait_for 300 on 1 kubectl rollout status deployment/later --namespace kube-public --timeout=10s
workload | diff "$work/workload" -
say "node $count has its original manifest, and the pods still run"
