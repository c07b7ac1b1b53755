# shellcheck shell=bash disable=SC2034,SC2154
# Most volumes are lost, and one member continues. Its snapshot then begins another cluster.

install
start_writer
check 3 "helm install"
lost=$EPOCHSECONDS
lose_volumes 0 2
wait_for 300 waits_for store-0 --continue-alone=store-1:
forgive_since "$lost"
manual 'Quorum loss' 1
check 3 "the loss of the majority"

run 'kubectl exec store-0 -- etcdctl put colour blue'
manual Backup 3
run 'helm uninstall store'
manual 'Drills and snapshots' 2
set=copy
wait_for 300 are_voters 3
for pod in copy-{0,1,2}; do has_value "$pod" colour blue; done
say "the snapshot has left one release, and begun another"
