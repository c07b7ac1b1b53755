# shellcheck shell=bash disable=SC2154,SC2034
# A part of tests/manual/recipes.sh: decklog-backup.service backs up a real etcd, by the commands of docs/backup-etcd.md.
# tests/deploy/kubeadm/follow.sh runs the commands that need Kubernetes.

scenario_backup_follower() {
  local backup=/mnt/backup/etcd
  etcd_with_kubeadm_ca
  run '' 'cp client/client.* .'
  follow backup-etcd 'Prepare the hosts' 'Run it under systemd'
  run a 'systemd-analyze verify decklog-backup.service'
  check_sandbox 379 decklog-backup

  # On a busy machine, the follower may distrust its timestamps, so this restores by revision.
  wait_for_backup
  client 'etcdctl del /shop/colour' 1
  run a 'set -a && . /etc/decklog/backup.env && set +a'
  run a 'decklog restore --from $ETCD_BACKUP_TO --revision <SAVED> --prefix <PREFIX> --into $ETCDCTL_ENDPOINTS' \
    '...Keys restored: ...'
  check_colour blue a

  # The host boots without etcd, so the unit must retry.
  run a 'systemctl stop decklog-backup && systemctl show --value --property Result decklog-backup' success
  paint green
  switch_off a
  switch_on a
  run a 'systemctl start etcd'
  wait_for_backup
  run a 'curl -sS http://127.0.0.1:2390/metrics | grep ^decklog_backup_gaps_total' '... 0'

  # The request belongs to root, but the service must act on it.
  run a "decklog backup request-base $backup $with_key" ...
  run a "decklog backup verify $backup $with_key" '...full backups: 2...The backup is intact.'

  run_blocks "$(section backup-etcd 'Recover the whole cluster' | only_steps 2 2)"
  run b 'decklog open restored.db -- decklog ctl get /shop/colour' $'.../shop/colour\ngreen'
  printf 'backup-etcd.md: %s\n' 'Run it on kubeadm' 'Recover the whole cluster' >>"$work/followed"

  # A running follower resets the watchdog, and a frozen one is replaced.
  run a 'show() { systemctl show --value --property "$1" decklog-backup; } && pid=$(show MainPID) && reset=$(show WatchdogTimestamp) &&
    while [[ $(show WatchdogTimestamp) == "$reset" ]]; do sleep 0.5; done && [[ $(show MainPID) == "$pid" ]]'
  run a 'systemctl kill --signal STOP decklog-backup'
  paint red
  wait_for_backup

  run a 'apt install --reinstall ./decklog_*.deb' '...systemctl restart decklog-backup...'
  run a 'apt remove decklog' ...
  run a '! pidof decklog && ! find /etc/systemd -name decklog-backup.service | grep .'
}
