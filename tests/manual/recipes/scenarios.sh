# shellcheck shell=bash disable=SC2154,SC2034
# A part of tests/manual/recipes.sh. Each scenario gets fresh hosts. It stages accidents, follows the manual, and checks the data.

scenario_routine() {
  production_cluster
  check_sandbox 379
  # Python 3.13 checks certificates as strictly as this.
  run '' 'openssl verify -x509_strict -CAfile ca.crt a/member.crt client/client.crt &&
    openssl verify -x509_strict -CAfile peer-ca.crt a/peer.crt' ...OK
  local as_shop='ETCDCTL_USER=shop:$(cat shop/password) ETCDCTL_CERT=shop/client.crt ETCDCTL_KEY=shop/client.key'
  client "$as_shop etcdctl put /shop/size large" OK
  client "! $as_shop etcdctl get /other" '...permission denied...'
  check_reboot
  follow tls 'Renew certificates'
  check_new_cas
  check_new_backup_key
  check_upgrade_of_package
  follow sizing Compaction
  follow audit 'The audit log'
  client 'ETCDCTL_ENDPOINTS=https://10.0.0.1:2379 etcdctl put audited 1' OK
  run a 'grep audited /var/log/decklog/audit.log' '{..."call":"Put",..."user":"root"...}'
  run '' 'rm root.password && sed -i s/USER=root:.*/USER=root:forgotten/ client/env'
  follow users "Reset a lost root password"
  check_colour blue
}

check_upgrade_of_package() {
  local runs='cmp /proc/$(systemctl show --value --property MainPID decklog)/exe'
  ln "$work"/new/decklog_*.deb "$hosts_folder/b/root"
  run b 'cp /usr/bin/decklog old && cp old new && echo >>new'
  follow upgrades 'Rolling upgrade'
  run b "$runs new"
  follow upgrades 'Roll back'
  run b "$runs old"
}

# The new program differs by one byte. A repeated upgrade must not overwrite the copy of the old one.
check_upgrade_of_archive() {
  run b 'mv decklog old && cp old decklog && echo >>decklog'
  follow upgrades 'Upgrade with the archive' 'Upgrade with the archive' 'Roll back with the archive'
  run b 'cmp old /usr/local/bin/decklog'
}

# Members return by themselves after SIGHUP, and after all hosts were off. The first host boots without a quorum.
check_reboot() {
  run a 'old=$(systemctl show --value --property MainPID decklog) && kill -HUP "$old" &&
    until [[ ! -e /proc/$old ]] && systemctl is-active --quiet decklog; do sleep 0.2; done'
  switch_off a b c
  switch_on a
  run a 'journalctl --boot --unit decklog | grep -q decklog && systemctl show --value --property ActiveState decklog' activating
  switch_on b c
  check_colour blue
  paint blue
  wait_for_backup
}

# No member restarts here. The restarts that follow show that they also accept each other on new connections.
check_new_cas() {
  run '' 'mkdir old && mv {ca,peer-ca}.{crt,key} old && cp client/client.* old'
  follow production '1. Create the certificate authorities'
  follow tls 'Replace a CA' 'Check both ports'
  run '' 'curl -sS --cacert ca.crt --cert old/client.crt --key old/client.key https://10.0.0.1:2379/health || true' '... alert ...'
  check_colour blue
}

# The steps of "Rotate the encryption key" in backup.md. The new key alone restores new writes, but `verify` must still
# ask for the old one.
check_new_backup_key() {
  local keys with_key='--backup-key-file /root/new.key'
  run '' 'cp backup.key old.key && openssl rand -hex 32 >new.key && scp new.key a:/root'
  for keys in 'old.key new.key' 'new.key old.key'; do
    run '' "cat $keys >backup.key && for host in a b c; do scp backup.key \$host:/etc/decklog; done"
    run abc 'systemctl restart decklog'
  done
  paint blue
  wait_for_backup
  follow backup 'Verify a backup'
  run a "! decklog backup verify $backup $with_key" '...which is not in the key file...'
}

# Host a installs the packages, and host b the archive.
scenario_single_member() {
  run a 'apt install ./decklog*.deb' ...
  follow_on b install 'Install the archive'
  run b 'test -s "$(sed -n s/^Documentation=file://p /etc/systemd/system/decklog.service)"'
  follow_in_turn 'a b' install 'A single member under systemd'
  switch_off a b
  switch_on a b
  run ab 'etcdctl get greeting --print-value-only && test -e /var/lib/decklog/member/decklog.json' hello
  run ab 'journalctl -u decklog' '...ready to serve client requests...'
}

scenario_members() {
  production_cluster
  follow disasters 'Check each member'
  run b 'systemctl stop decklog && echo damaged >/var/lib/decklog/member/decklog.json'
  follow lost-member 'Wipe the member'
  replace_host c
  install_host_from_archive c
  follow production '5. Start'
  check_voters
  follow cluster 'Compare the data'
  switch_on d
  install_host d
  check_that_clients_cannot_join
  follow cluster 'Add a member'
  run d 'grep -rq colour /var/lib/decklog/'
  ip -n c address add 10.0.0.5/24 dev eth0
  follow cluster 'Remove a member' "Change a member's address"
  check_voters
}

# Host d has all settings of a member. Its peer certificate names its address, but is from the CA for clients.
check_that_clients_cannot_join() {
  run d 'cd /etc/decklog && cp member.crt peer.crt && cp member.key peer.key && systemctl start --no-block decklog'
  run d "journalctl -u decklog -o cat | grep \"refuses this member's peer certificate\"" ...
  run a "journalctl -u decklog -o cat | grep '10.0.0.4:.*not signed by a trusted CA'" ...
  run d 'systemctl show --value --property ActiveState decklog && ! grep -rl colour /var/lib/decklog/' activating
  client 'etcdctl member list | wc -l' 3
  run d 'systemctl stop decklog'
  run '' 'scp d/peer.{crt,key} d:/etc/decklog'
}

scenario_quorum_loss() {
  production_cluster
  # Member b is back with an empty disk, and c is silent.
  lose_data bc
  run b 'systemctl start --no-block decklog'
  follow quorum-loss 'Recover from one survivor'
  # Hosts that were powered off have joined by the time of step 4, as b and c have now. It must leave them their data.
  run_blocks "$(sed -n '/^4\. Start the other members/,/^5\./p' "$root/docs/quorum-loss.md")"
  run bc 'test -e /var/lib/decklog/member/decklog.json'
  check_colour blue
}

# The operator has overlooked that b and c still have their data, with a write that a lacks.
stage_split_brain() {
  production_cluster
  run a 'systemctl stop decklog'
  paint red
  run bc 'systemctl stop decklog'
  # Without a backup to watch, the code acts at once.
  run a 'sed -i s/^ETCD_BACKUP/#\&/ /etc/decklog/member.env && systemctl start --no-block decklog'
  run a 'curl -sS http://127.0.0.1:2381/readyz' '...--continue-alone=<CODE>;...'
  set_on a 'ETCD_CONTINUE_ALONE=<CODE>'
  run a 'sed -i s/^#ETCD_BACKUP/ETCD_BACKUP/ /etc/decklog/member.env && systemctl restart decklog'
  run bc 'systemctl start --no-block decklog'
  run bc 'curl -sS http://127.0.0.1:2381/readyz' '...has stopped serving...'
  follow split-brain 'Compare the sides'
}

scenario_split_brain() {
  stage_split_brain
  follow split-brain 'Keep a running side'
  check_voters
  check_colour blue
}

scenario_resume() {
  stage_split_brain
  follow split-brain 'Resume a stopped side'
  check_voters
  check_colour red
}

scenario_restores() {
  production_cluster
  client 'etcdctl del --prefix /shop/' ...
  client 'etcdctl put /shop/later kept' OK
  follow deleted-keys 'Undo a deletion'
  client 'etcdctl get --prefix /shop/ --print-value-only' $'blue\nkept'
  follow backup 'Verify a backup' 'Save a snapshot'

  # A time is refused if an election has made the times near it unsure, so this looks for one that is not.
  for _ in {1..10}; do
    paint green
    wait_for_backup
    values[TIME]=$(date -u +%FT%T.%6NZ)
    paint red
    wait_for_backup
    [[ $(on a "decklog restore --from $backup $with_key --time ${values[TIME]} --dry-run") != *Found:* ]] || break
  done
  follow restore 'Point-in-time recovery' 'After a restore'
  check_colour green

  paint yellow
  wait_for_backup
  lose_data abc
  run abc 'systemctl start --no-block decklog'
  run a 'curl -sS http://127.0.0.1:2381/readyz' '...the backup in ... has data...'
  follow restore 'All data is lost' 'After a restore'
  check_colour yellow

  wait_for_backup
  follow restore 'Restore a snapshot' 'After a restore'
  check_colour blue
}

# The backup loses the write of red. It has blue before that, and green after it.
damage_backup() { # damage_backup [COMMAND...]: the command runs just before the damage
  local objects="find $backup/timeline-1/log -type f -name '[0-9]*[0-9]'"
  paint blue
  wait_for_backup
  run a "$objects >intact"
  paint red
  wait_for_backup
  run a "$objects | grep -vxFf intact >doomed"
  paint green
  wait_for_backup
  "$@"
  run a 'xargs truncate --size -1 <doomed'
  run a "! decklog backup verify $backup $with_key" '...is damaged...'
}

scenario_damaged_backup() {
  production_cluster
  damage_backup
  follow restore 'If the cluster is still running'
  damage_backup lose_data abc
  run abc 'echo ETCD_RESTORE_FROM_BACKUP=true >>/etc/decklog/member.env && systemctl start --no-block decklog'
  follow restore 'The backup is in doubt'
  check_colour blue
  wait_for_backup
  values+=([TIMELINE]=1 [FILE]=/mnt/hosts/a/root/rescued.db)
  follow restore 'Rescue the writes after the damage'
  follow restore 'Restore a snapshot'
  check_colour green
}

scenario_space() {
  production_cluster
  switch_on d
  run '' 'scp backup.key root.password d:/root'
  run d 'install decklog /usr/local/bin'
  values+=([KEY_FILE]=backup.key [PASSWORD_FILE]=root.password)
  wait_for_backup
  follow backup 'Test a restore'

  local large_put='head -c 1000000 /dev/urandom | etcdctl put large'
  set_on abc ETCD_QUOTA_BACKEND_BYTES=8000000
  client "until $large_put 2>&1 | grep 'database space exceeded'; do :; done" ...
  follow full-disk 'Quota exceeded'
  paint green

  # Member b gets a small disk, which another program fills.
  set_on abc ETCD_QUOTA_BACKEND_BYTES=0
  run b 'systemctl stop decklog && cd /var/lib && mv decklog/member . &&
    mount -t tmpfs -o size=400m,uid=379 tmpfs decklog && mv member decklog && systemctl start decklog'
  run b '! cat /dev/zero >/var/lib/decklog/other' '...No space left...'
  client "until curl -sS http://10.0.0.2:2381/readyz | grep disk; do $large_put; done" ...
  run b 'rm /var/lib/decklog/other'
  follow full-disk 'A disk is full'
  check_colour green
}

scenario_without_auto() {
  production_cluster
  run abc 'sed -i /STATE=auto/d /etc/decklog/member.env'
  follow backup 'Save a snapshot'
  paint green
  wait_for_backup
  follow restore 'From the backup' 'After a restore'
  check_colour green
  follow restore 'From a snapshot' 'After a restore'
  check_colour blue
  run bc 'systemctl stop decklog'
  follow quorum-loss 'Without auto'
  check_colour blue a b
}

scenario_from_plain_text() {
  plain_cluster
  check_sandbox 6
  follow ../CHANGELOG 'Create a static user'
  follow production '1. Create the certificate authorities'
  follow tls 'Enable TLS on a running cluster' 'Check both ports'
  run a 'cd /etc/decklog && decklog health --endpoints https://127.0.0.1:2379 --cacert ca.crt --cert member.crt --key member.key' '... is healthy...'
  follow users 'Enable authentication on a running cluster'
  follow backup 'Enable continuous backup' 'Verify a backup'
  check_upgrade_of_archive
  follow_in_turn 'a b c' upgrades 'Switch from the archive to the package'
  check_sandbox 379
  check_colour blue
}

# Each of the two ways closes the peer port to an old client, which can still write.
scenario_from_one_ca() {
  local asks_peer='curl -s --cacert ca.crt --cert client/member.crt --key client/member.key https://10.0.0.1:2380/version || echo refused'
  one_ca_cluster
  run '' "$asks_peer" '...etcdserver...'
  follow tls 'Restrict peer Common Names'
  paint red
  run '' "$asks_peer" refused
  follow production '1. Create the certificate authorities'
  follow tls 'Create a separate peer CA'
  follow tls 'Check both ports'
  paint green
  check_colour green
}

scenario_from_etcd() {
  local host
  etcd_cluster
  follow migrating systemd
  check_colour blue
  paint green
  values[VERSION]=3.5
  follow migrating 'Roll back under systemd'
  for host in b c; do run_blocks "$(section migrating 'Roll back under systemd' | only_steps 2 3 | for_host "$host")"; done
  check_colour green
  check_move_of_one_member
}

# Debian's default is a single member, for which the page replaces the command that waits.
check_move_of_one_member() {
  local steps pattern='replace `([^`]+)` with `([^`]+)`'
  steps=$(section migrating systemd && section migrating 'Roll back under systemd')
  [[ $steps =~ $pattern ]] || die 'migrating.md does not say how a single member waits'
  steps=${steps//"${BASH_REMATCH[1]}"/"${BASH_REMATCH[2]}"}
  run abc 'systemctl stop etcd'
  run a 'rm -r /var/lib/etcd/default /etc/default/etcd && systemctl start etcd && decklog ctl put colour red' OK
  values[ENDPOINTS]=http://127.0.0.1:2379
  open_fresh_shells
  # The page shows the output of three members, so only the exit codes are checked.
  run_blocks "$(sed -E '/^ *([a-c]+\$ |> |```)/!d; s/abc\$/a$/; s/decklog move check/! &/; s/^( *)```$/\1...\n&/' <<<"$steps")"
  run a 'decklog ctl get colour --print-value-only' red
}

# `paste_on` runs only the commands for the hosts, so they need the script beforehand.
copy_removal_script() { run_blocks "$(section after-the-move 'Remove the package' | only_steps 2 2)"; }

# A step fails, and the reader pastes the later ones anyway. The data must stay in place, and the new unit must not start.
check_failed_moves() {
  local move purge
  local intact='test -e /var/lib/etcd/default/member/decklog.json && test -e /etc/systemd/system/etcd.service.d/decklog.conf &&
    dpkg --status etcd-server >/dev/null && ! grep decklog /etc/fstab && ! systemctl --quiet is-enabled decklog'
  move=$(section after-the-move 'Move the data' | only_steps 1 4) purge=$(section after-the-move 'Remove the package')

  # An earlier trial has left data in the new directory.
  run ac 'mkdir -p /var/lib/decklog/member'
  paste_on a "$move"$'\n'"$purge"
  paste_on c "$(volume_steps 4)"$'\n'"$purge"
  run ac "$intact && rm -r /var/lib/decklog && systemctl is-active etcd" active

  # The volume is busy, so c stays stopped. Member a must then keep running.
  run c 'mkdir /var/lib/etcd/busy && mount -t tmpfs tmpfs /var/lib/etcd/busy'
  paste_on c "$(volume_steps 4)"$'\n'"$purge"
  paste_on a "$move"$'\n'"$purge"
  run a "$intact && systemctl is-active etcd" active
  run c "$intact && umount /var/lib/etcd/busy && systemctl unmask etcd && systemctl start etcd" ...
  check_colour blue
}

# The cluster has moved with a copy of the program. Only host c has a volume, so that both ways are followed.
scenario_after_the_move() {
  give_volume c
  etcd_cluster
  follow migrating systemd
  run abc 'rm /etc/systemd/system/decklog.service && apt install ./decklog_*.deb' '.../usr/local/bin/decklog overrides...'
  follow after-the-move 'Finalize the migration' 'Copy the settings'
  copy_removal_script
  check_failed_moves
  follow_in_turn 'a b' after-the-move 'Move the data'
  move_volume c
  # The old unit would found an empty cluster, and the purge would delete data that was left behind.
  run a '! systemctl start etcd' ...masked...
  run a 'mkdir -p /var/lib/etcd/left/member && touch /var/lib/etcd/left/member/decklog.json'
  paste_on a "$(section after-the-move 'Remove the package')"
  run a 'dpkg --status etcd-server && rm -r /var/lib/etcd/left && test -e /usr/local/bin/decklog' ...
  follow after-the-move 'Remove the package' 'Enable automatic member recovery'
  check_colour blue
}
