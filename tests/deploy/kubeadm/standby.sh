# shellcheck shell=bash disable=SC2154,SC2034
# A story of tests/deploy/kubeadm.sh: a cluster on real etcd gets a standby, by the commands of docs/standby-etcd.md.
#
# Host a is node 1, and d is a container without systemd. So this story stands in for the package and its unit, which
# tests/manual/recipes/standby.sh covers.

# shellcheck source=tests/manual/recipes/pages.sh
. "$root/tests/manual/recipes/pages.sh"

# As in tests/manual/recipes, a command gets only the variables that earlier ones have exported on its host.
execute() {
  local shell='cd && : >>.variables && . ./.variables && trap "export -p >~/.variables" EXIT && eval "$0"'
  case $1:$2 in
    admin:*) output=$(cd "$work" && eval "$2" 2>&1) ;;
    'd:systemctl enable --now '*)
      output=''
      start standby docker exec --env ETCD_DATA_DIR=/var/lib/decklog "$name-d" \
        bash -ac '. /etc/decklog/member.env && echo $$ >/run/standby.pid && exec decklog'
      ;;
    'd:systemctl disable --now '*) output=$(on d pkill --pidfile /run/standby.pid) && wait "${pids[standby]}" ;;
    *) output=$(on "${1/a/1}" timeout "$limit" env ETCDCTL_{DIAL,COMMAND}_TIMEOUT=20s bash -c "$shell" "$2" 2>&1) ;;
  esac
}
scp() { docker cp --quiet "$name-1:${2#a:}" "$3"; } # scp -r a:FOLDER FOLDER
may_repeat() { [[ $1 =~ ^curl|hashkv|--dry-run|backup\ verify ]]; }
steps() { section standby-etcd "$1" | sed "s/10\.0\.0\.1\b/$(address 1)/g; s/10\.0\.0\.4\b/$(address d)/g"; }
follow() { on d rm -f /root/.variables; run_blocks "$(steps "$1")"; }
store() { run d ". /etc/decklog/client.env && etcdctl $1" "$2"; } # store COMMAND EXPECTED
shop() { on 1 kubectl --namespace shop "$@"; }
objects() { shop get deployments,replicasets,configmaps,secrets --output custom-columns=:.metadata.name,:.metadata.uid,:.data; }

use_real_etcd
cp "$binary" "$work/shared/decklog"
ln -s decklog "$work/shared/etcdctl"
prepare
init "$etcd"
wait_for 300 all_ready 1
etcd_process=$(on 1 pgrep --exact etcd)

docker run --detach --name "$name-d" --network "$name" --env PATH=/shared:/usr/bin --env HOME=/root \
  --volume /usr:/usr:ro --volume "$work/shared:/shared:ro" "$name/node" tail -f /dev/null >/dev/null
attach=$(steps 'Attach the standby')
run_blocks "${attach%%$'\n'3. *}"
docker cp --quiet "$work/d" "$name-d:/etc/decklog"
on d mkdir -p /mnt/backup/decklog
run_blocks "${attach#*$'\n'4. }"
follow 'Compare the hash'
say "the standby has the hash of etcd $etcd_version"

{
  on 1 kubectl create namespace shop
  shop create configmap prices --from-literal tea=3
  shop create secret generic till --from-literal code=4711
  shop create deployment waiting --image="$pause" --replicas=2
} >/dev/null
wait_for 300 shop rollout status deployment/waiting --timeout=10s
objects >"$work/objects"
store 'get any -w fields' '..."Revision" : <SAVED>...'
run d 'decklog restore --from /mnt/backup/decklog --backup-key-file /etc/decklog/backup.key --revision <SAVED> --dry-run' ...Found:...
values+=([NAMESPACE]=shop [TIME]=$(date -u +%FT%T.%6NZ))
on 1 kubectl delete namespace shop --timeout=300s >/dev/null
say "a namespace is deleted"

follow 'Restore a deleted namespace'
# The restored status already says that two pods run. A third one shows that the controllers work on these objects.
shop scale deployment/waiting --replicas=3 >/dev/null
wait_for 300 shop rollout status deployment/waiting --timeout=10s
pods_run() { local pod; for pod in $(shop get pods --output name); do shop exec "$pod" -- tail --version || return; done; }
wait_for 300 pods_run
objects | diff "$work/objects" -
follow 'Compare the hash'
say "the namespace is back with the same objects, and its pods run"

store 'member list | grep -v false' "<ID>, started, d, https://$(address d):2380, , true"
follow 'Detach the standby'
store 'member list | wc -l' 1
store 'alarm list' ''
on 1 kubectl create configmap last >/dev/null
[[ $(on 1 pgrep --exact etcd) == "$etcd_process" ]] || die "etcd has restarted"
say "the standby is detached, and etcd has never restarted"
