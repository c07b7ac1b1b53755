# shellcheck shell=bash disable=SC2154,SC2034
# A story of tests/deploy/kubeadm.sh: three nodes on real etcd get the static pod of docs/backup-etcd.md, by its commands.
#
# The hosts a, b and c are the nodes 1, 2 and 3. They cannot install the package, which tests/manual/recipes/follower.sh covers.

# shellcheck source=tests/deploy/kubeadm/recipes.sh
. "$root/tests/deploy/kubeadm/recipes.sh"
declare -A nodes=([a]=1 [b]=2 [c]=3)
manifest=/etc/kubernetes/manifests/decklog-backup.yaml
# Without an API server, the kubelet takes minutes to start or stop a pod.
limit=400

execute() {
  case $1:$2 in
    admin:*) output=$(cd "$work" && eval "$2" 2>&1) ;;
    ?:'apt install '*) execute_on "${nodes[$1]}" 'install -d -m 0750 /etc/decklog' ;;
    *) execute_on "${nodes[$1]}" "$2" ;;
  esac
}
scp() { # scp [a:]FILE... HOST:FOLDER
  local file target=${*: -1}
  for file in "${@:1:$#-1}"; do
    if [[ $file == a:* ]]; then on 1 cat "${file#a:}"; else cat "$file"; fi |
      docker exec --interactive "$name-${nodes[${target%%:*}]}" install -m 0600 /dev/stdin "${target#*:}/${file##*/}" || return
  done
}
may_repeat() { [[ $1 =~ ^curl|^grep|--dry-run|ctl\ get ]]; }
show_logs() { local node; for node in 1 2 3; do on "$node" bash -c 'tail -v /var/log/pods/*_decklog-backup-*/*/*.log'; done; }
follow() {
  local host edits='s/<NAME>/$HOSTNAME/; s/<ADDRESS>/$(hostname -i)/'
  for host in a b c; do
    on "${nodes[$host]}" rm -f /root/.variables
    edits+="; s|$host=https://10.0.0.${nodes[$host]}|node-${nodes[$host]}=https://$(address "${nodes[$host]}")|"
  done
  run_blocks "$(section backup-etcd "$1" | sed "$edits")"
}
with_settings() { run a "set -a && . /etc/decklog/backup.env && $1" "$2"; } # with_settings COMMAND EXPECTED
wait_for_backup() {
  with_settings 'decklog ctl get any -w fields' '..."Revision" : <SAVED>...'
  with_settings 'decklog restore --from $ETCD_BACKUP_TO --revision <SAVED> --dry-run' ...Found:...
}
followers_are_ready() { run abc 'curl -sS http://127.0.0.1:2390/readyz' ok; }
find_writer() { # succeeds if exactly one follower writes, and sets `writer` to its node
  local node
  writer=''
  for node in 1 2 3; do
    [[ $(on "$node" curl -s http://127.0.0.1:2390/metrics) != *$'\ndecklog_backup_follower_writing 1'* ]] || writer+=$node
  done
  ((${#writer} == 1))
}

use_real_etcd
cp "$binary" "$work/shared/decklog"
"$root/deploy/image.sh" "$binary" "$name/decklog" >/dev/null
sed "s|image: .*|image: $name/decklog|" "$root/deploy/decklog-backup.yaml" >"$work/decklog-backup.yaml"
mkdir "$work/backup"
node_options=(--volume "$work/backup:/mnt/backup")
prepare "$name/decklog"
init "$etcd"
join 2
join 3
wait_for 300 all_ready 3

follow 'Prepare the hosts'
follow 'Run it on kubeadm'
wait_for 60 find_writer
on 1 bash -c '(($(</proc/$(pidof decklog)/oom_score_adj) > $(</proc/$(pidof etcd)/oom_score_adj)))' ||
  die "the kernel would not kill the follower before etcd"
say "three followers of etcd $etcd_version are ready, and that of node $writer writes"

frozen=$(on "$writer" pidof decklog)
on "$writer" kill -STOP "$frozen"
wait_for 60 on "$writer" test ! -e "/proc/$frozen"
say "the writer was frozen, and the kubelet has killed it"
create_shop
wait_for_backup
followers_are_ready
wait_for 60 find_writer
run abc 'curl -sS http://127.0.0.1:2390/metrics | grep ^decklog_backup_gaps_total' '... 0'
say "the backup has continued without a gap"

# A time is refused if the follower was behind near it, so this looks for one that is not.
choose_time() {
  values[TIME]=$(date -u +%FT%T.%6NZ)
  sleep 10
  on 1 decklog restore --from /mnt/backup/etcd --backup-key-file /etc/decklog/backup.key --time "${values[TIME]}" --dry-run
}
wait_for 120 choose_time
on 1 kubectl delete namespace shop --timeout=300s >/dev/null
with_settings 'decklog restore --from $ETCD_BACKUP_TO --time <TIME> --namespace shop --to-manifests shop.yaml' \
  '...kubectl create -f shop.yaml'
on 1 kubectl create -f /root/shop.yaml >/dev/null
check_shop 3
# The objects have new UIDs, which the recovery of the whole cluster must keep.
uids >"$work/uids"
say "a deleted namespace is back with the same data, and its pods run"

on 1 kubeadm certs renew etcd-healthcheck-client >/dev/null
run a 'cmp /etc/kubernetes/pki/etcd/healthcheck-client.crt /proc/$(pidof decklog)/root/etc/decklog/client.crt'
# kubeadm replaces only a manifest that differs from its own.
etcd_process=$(on 1 pidof etcd)
sed 's/^etcd: {local: {/&extraArgs: [{name: log-level, value: info}], /' "$work/shared/init.yaml" >"$work/shared/upgrade.yaml"
on 1 kubeadm init phase upload-config kubeadm --config /shared/upgrade.yaml >"$work/upgrade.log" 2>&1
wait_for 300 all_ready 3
on 1 kubeadm upgrade apply "$version" --yes "$ignored" >>"$work/upgrade.log" 2>&1
[[ $(on 1 pidof etcd) != "$etcd_process" ]] || die "kubeadm upgrade has not restarted etcd"
followers_are_ready
wait_for_backup
say "the pod has a renewed certificate, and kubeadm upgrade has replaced its etcd"

follow 'Recover the whole cluster'
# Members that had joined get other IDs from a restore, and so does their cluster.
run a "grep -ohE -- '--accept-cluster [0-9a-f]+' /var/log/pods/*_decklog-backup-*/*/*.log | sort -u" '--accept-cluster <ID>'
run abc "sed -E 's/# (.*ACCEPT_CLUSTER.*)\"ID\"/\1\"<ID>\"/' $manifest >edited.yaml && mv edited.yaml $manifest"
check_shop 4
uids | diff "$work/uids" -
say "etcd was restored while the API servers were down, and Kubernetes works"

followers_are_ready
wait_for_backup
((values[SAVED] > 1000000000)) || die "etcd does not have the bumped revision of a restore"
with_settings 'decklog backup list $ETCD_BACKUP_TO | grep -c "^timeline [0-9]*, "' 2
with_settings 'decklog backup verify $ETCD_BACKUP_TO' '...The backup is intact.'
wait_for 300 all_ready 3
say "the backup continues in a second timeline"
