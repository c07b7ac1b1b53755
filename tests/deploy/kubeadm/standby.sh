# shellcheck shell=bash disable=SC2154,SC2034
# A story of tests/deploy/kubeadm.sh: a cluster on real etcd gets a standby, by the commands of docs/standby.md.
#
# Host a is node 1, and d is a container without systemd. So this story stands in for the package and its unit, which
# tests/manual/recipes/standby.sh covers.

# shellcheck source=tests/deploy/kubeadm/recipes.sh
. "$root/tests/deploy/kubeadm/recipes.sh"

execute() {
  case $1:$2 in
    admin:*) output=$(cd "$work" && eval "$2" 2>&1) ;;
    'd:systemctl enable --now '*)
      output=''
      start standby docker exec --env ETCD_DATA_DIR=/var/lib/decklog "$name-d" \
        bash -ac '. /etc/decklog/member.env && echo $$ >/run/standby.pid && exec decklog'
      ;;
    'd:systemctl disable --now '*) output=$(on d pkill --pidfile /run/standby.pid) && wait "${pids[standby]}" ;;
    *) execute_on "${1/a/1}" "$2" ;;
  esac
}
scp() { docker cp --quiet "$name-1:${2#a:}" "$3"; } # scp -r a:FOLDER FOLDER
may_repeat() { [[ $1 =~ ^curl|hashkv|--dry-run|backup\ verify ]]; }
steps() { section standby "$1" | sed "s/10\.0\.0\.1\b/$(address 1)/g; s/10\.0\.0\.4\b/$(address d)/g"; }
follow() { on d rm -f /root/.variables; run_blocks "$(steps "$1")"; }
store() { run d ". /etc/decklog/client.env && etcdctl $1" "$2"; } # store COMMAND EXPECTED

use_real_etcd
cp "$binary" "$work/shared/decklog"
ln -s decklog "$work/shared/etcdctl"
prepare
init "$etcd"
wait_for 300 all_ready 1
etcd_process=$(on 1 pgrep --exact etcd)

docker run --detach --name "$name-d" --network "$name" --env PATH=/shared:/usr/bin --env HOME=/root \
  --volume /usr:/usr:ro --volume "$work/shared:/shared:ro" "$name/node" tail -f /dev/null >/dev/null
attach=$(steps 'Attach it to etcd')
run_blocks "${attach%%$'\n'3. *}"
docker cp --quiet "$work/d" "$name-d:/etc/decklog"
on d mkdir -p /mnt/backup/decklog
run_blocks "${attach#*$'\n'4. }"
follow 'Compare the hash'
say "the standby has the hash of etcd $etcd_version"

create_shop
store 'get any -w fields' '..."Revision" : <SAVED>...'
run d 'decklog restore --from /mnt/backup/decklog --backup-key-file /etc/decklog/backup.key --revision <SAVED> --dry-run' ...Found:...
values+=([NAMESPACE]=shop [TIME]=$(date -u +%FT%T.%6NZ))
on 1 kubectl delete namespace shop --timeout=300s >/dev/null
say "a namespace is deleted"

follow 'Restore a deleted namespace'
check_shop 3
follow 'Compare the hash'
say "the namespace is back with the same objects, and its pods run"

store 'member list | grep -v false' "<ID>, started, d, https://$(address d):2380, , true"
follow 'Detach the standby'
store 'member list | wc -l' 1
store 'alarm list' ''
on 1 kubectl create configmap last >/dev/null
[[ $(on 1 pgrep --exact etcd) == "$etcd_process" ]] || die "etcd has restarted"
say "the standby is detached, and etcd has never restarted"
