# shellcheck shell=bash disable=SC2154,SC2034
# A part of tests/manual/recipes.sh: the long scenarios of the packages, which tests/deploy/packages.sh runs.
# Those named `debian_` get Debian's real etcd-server, and those named `rpm_` get the RPMs.

main_pid='systemctl show --value --property MainPID decklog'

install_debians_etcd() {
  local host
  for host in a b c; do ln "$work"/etcd-server_*.deb "$hosts_folder/$host/root"; done
  # Without this policy, the package would start a cluster of one.
  run abc 'printf "#!/bin/sh\nexit 101\n" >/usr/sbin/policy-rc.d && chmod +x /usr/sbin/policy-rc.d &&
    apt install ./etcd-server_*.deb && rm /usr/sbin/policy-rc.d && chown etcd: /var/lib/etcd' ...
  write_plain_settings /etc/default/etcd
  # The unit sets the name.
  run abc "sed -i -E '/^ETCD_(NAME|INITIAL_CLUSTER_STATE|INITIAL_CLUSTER_TOKEN)=/d' /etc/default/etcd"
}

install_beside_etcd() {
  local state='systemctl show --property MainPID etcd && dpkg --status etcd-server && dpkg --verify etcd-server'
  run abc "($state) >before && apt install ./decklog_*.deb && ($state) | cmp before" ...
}

# Each key is written once, and noted only if the cluster has acknowledged it.
start_writer() {
  client 'touch acknowledged writing && { (for ((key = 0; ; key++)); do
    [ -e writing ] || break
    ETCDCTL_COMMAND_TIMEOUT=2s etcdctl put /written/$key value && echo /written/$key >>acknowledged
    sleep 0.1
  done; touch stopped) >/dev/null 2>&1 & }'
  wait_for_writes
}
wait_for_writes() { run '' 'had=$(wc -l <acknowledged) && until (($(wc -l <acknowledged) > had + 3)); do sleep 0.2; done'; }
stop_writer() { wait_for_writes; run '' 'rm writing && until [ -e stopped ]; do sleep 0.2; done'; }

check_writes() {
  local host
  for host in a b c; do
    client "ETCDCTL_ENDPOINTS=\${ETCDCTL_ENDPOINTS%%:*}://$(address_of "$host"):2379 etcdctl get --prefix /written/ --keys-only >stored &&
      ! grep -vxFf stored acknowledged"
  done
  echo "$scenario: each member has all $(wc -l <"$hosts_folder/admin/root/acknowledged") acknowledged writes"
}

purge_and_reboot() {
  follow after-the-move 'Remove the package'
  run abc 'test ! -e /var/lib/etcd && ! getent passwd etcd'
  stop_writer
  switch_off a b c
  switch_on a b c
  check_writes
  paint green
}

# The cluster has grown from member a, which therefore lists only itself.
grow_etcd_cluster() {
  local host list=a=http://10.0.0.1:2380
  run a "sed -i 's|^ETCD_INITIAL_CLUSTER=.*|ETCD_INITIAL_CLUSTER=$list|' /etc/default/etcd && systemctl start etcd"
  for host in b c; do
    list+=,$host=http://$(address_of "$host"):2380
    client "until ETCDCTL_ENDPOINTS=10.0.0.1:2379 etcdctl member add $host --peer-urls ${list##*=}; do sleep 1; done" ...
    run "$host" "sed -i 's|^ETCD_INITIAL_CLUSTER=.*|ETCD_INITIAL_CLUSTER=$list|' /etc/default/etcd &&
      echo ETCD_INITIAL_CLUSTER_STATE=existing >>/etc/default/etcd && systemctl start etcd"
  done
  paint blue
}

# While the others are down, nobody can tell the emptied member a that its cluster exists. It must wait for them.
check_that_the_first_member_founds_nothing() {
  run bc 'systemctl stop decklog'
  lose_data a
  run a 'systemctl start --no-block decklog'
  run a 'curl -sS http://127.0.0.1:2381/readyz' '...10.0.0.2:2380...'
  run a 'systemctl show --value --property ActiveState decklog' activating
  run bc 'systemctl start --no-block decklog'
  run a 'curl -sS http://127.0.0.1:2381/readyz' ok
  check_voters
  check_writes
  run a "! journalctl --unit decklog | grep 'beginning a new, empty cluster'"
}

scenario_debian_without_a_stop() {
  install_debians_etcd
  # Debian 12 has etcd 3.4, which cannot mix. So the package gets a newer program, as in Debian 13.
  run abc 'install /usr/local/bin/etcd /usr/bin'
  grow_etcd_cluster
  start_writer
  install_beside_etcd
  follow migrating systemd
  follow after-the-move 'Finalize the migration' 'Copy the settings'
  follow_in_turn 'a b c' after-the-move 'Move the data'
  purge_and_reboot
  run a 'grep ^ETCD_INITIAL_CLUSTER= /etc/decklog/member.env' ETCD_INITIAL_CLUSTER=a=http://10.0.0.1:2380
  follow after-the-move 'Enable automatic member recovery'
  check_that_the_first_member_founds_nothing
  follow backup 'Enable continuous backup' 'Verify a backup'
}

# The keys are in the home of the user etcd, which the purge deletes. The files of both ports have the same names.
give_etcd_certificates() {
  follow production '1. Create the certificate authorities'
  run '' '. ./issue.sh && issue ca client client && for host in a=1 b=2 c=3; do
    issue_member ${host%=*} IP:10.0.0.${host#*=} && scp -r ${host%=*} ${host%=*}:/root/issued; done' ...
  run '' 'sed -i s/http:/https:/g client/env &&
    echo export ETCDCTL_CACERT=ca.crt ETCDCTL_CERT=client/client.crt ETCDCTL_KEY=client/client.key >>client/env'
  run abc 'put() { install -D -m 0600 -o etcd issued/$1 /var/lib/etcd/$2 && echo ETCD_$3_FILE=/var/lib/etcd/$2 >>/etc/default/etcd; } &&
    put member.crt client/crt CERT && put member.key client/key KEY && put ca.crt client/ca TRUSTED_CA &&
    put peer.crt peer/crt PEER_CERT && put peer.key peer/key PEER_KEY && put peer-ca.crt peer/ca PEER_TRUSTED_CA &&
    sed -i /METRICS/!s/http:/https:/g /etc/default/etcd'
  values[ENDPOINTS]="${values[ENDPOINTS]//http:/https:} ETCDCTL_CACERT=/root/issued/ca.crt"
  values[ENDPOINTS]+=' ETCDCTL_CERT=/root/issued/member.crt ETCDCTL_KEY=/root/issued/member.key'
}

# These hosts run no generators, so a unit mounts /etc/fstab at the boot.
mount_at_boot() {
  run abc 'cd /etc/systemd/system && printf "%s\n" [Unit] DefaultDependencies=no Before=sysinit.target [Service] Type=oneshot \
    RemainAfterExit=yes "ExecStart=mount --all" >mounts.service && systemctl --quiet add-wants sysinit.target mounts.service'
}

# Debian's own program moves with a short stop. Host c also has a separate raft log.
scenario_debian_with_tls_and_volumes() {
  give_volume abc
  install_debians_etcd
  give_etcd_certificates
  run c 'install -d -m 0700 -o etcd /srv/log && echo ETCD_WAL_DIR=/srv/log/wal >>/etc/default/etcd'
  start_unit etcd
  start_writer
  install_beside_etcd
  run_blocks "$(section migrating systemd | sed -n '/^2\./,/^3\./p')"
  run abc 'systemctl stop etcd'
  run abc 'systemctl daemon-reload && systemctl start --no-block etcd'
  run abc 'export ETCDCTL_ENDPOINTS=<ENDPOINTS> && systemctl start etcd && decklog move status' '...The next member may stop.'
  follow after-the-move 'Finalize the migration' 'Copy the settings'
  copy_removal_script
  # Too early, the purge must not happen.
  paste_on a "$(section after-the-move 'Remove the package')"
  run a 'dpkg --status etcd-server && systemctl is-active etcd && test -e /etc/systemd/system/etcd.service.d/decklog.conf' ...
  move_volume a
  move_volume b
  run c 'printf "[Service]\nReadWritePaths=/srv/log\n" | install -D -m 0644 /dev/stdin /etc/systemd/system/decklog.service.d/log.conf'
  move_volume c /srv/log
  mount_at_boot
  purge_and_reboot
  run abc 'mountpoint --quiet /var/lib/decklog && test -e /volume/member/decklog.json'
}

# check_life_cycle INSTALL REMOVE...: INSTALL takes the folder `old` or `new` in place of `@`
check_life_cycle() {
  local old=${1//@/old} new=${1//@/new} step
  local files='find /etc/decklog /var/lib/decklog -printf "%p %u %g %m\n" -type f -exec sha256sum {} + | sort; id decklog'
  cp -al "$work"/{old,new} "$hosts_folder/a/root"
  run a "$old" '...will not start until you create /etc/decklog/member.env...'
  run a 'systemctl is-enabled decklog; systemctl is-active decklog; id -u decklog; test ! -e /var/lib/decklog' $'disabled\ninactive\n379'
  run a '! systemctl start decklog && test ! -e /var/lib/decklog' '...Assertion failed...'
  run a 'cp /etc/decklog/member.env{.example,} && systemctl --quiet enable --now decklog && etcdctl put colour blue' OK
  check_sandbox 379
  run a "$main_pid >pid"
  for step in "$new" "$old"; do
    run a "$step" '...still running the previous binary...'
    run a "$main_pid | cmp pid && systemctl is-enabled decklog && etcdctl get colour --print-value-only" $'enabled\nblue'
  done

  run a "$2" ...
  run a 'test ! -e "/proc/$(<pid)" && test ! -e /usr/bin/decklog && ! find /etc/systemd -name decklog.service | grep .'
  # A running member changes its files, so these steps are compared while it is stopped.
  run a "($files) >files && grep -q member/decklog.json files"
  for step in "$old" "$new" "$old" "${@:2}" "$old"; do
    run a "$step" ...
    run a "($files) | diff files -"
  done
  run a 'systemctl start decklog && etcdctl get colour --print-value-only' blue
}

# Host b has given the usual user id away. Host c runs the archive as a dynamic user, which the package must not disturb.
check_other_hosts() { # check_other_hosts INSTALL REMOVE
  local host
  for host in b c; do cp -al "$work/old" "$hosts_folder/$host/root"; done
  run b "useradd --system --uid 379 other && $1" '...UID 379 is taken...'
  run b 'echo ETCD_NAME=only >/etc/decklog/member.env && systemctl start decklog && etcdctl put colour blue' OK

  run c 'echo ETCD_NAME=only | install -D -m 0644 /dev/stdin /etc/decklog/member.env'
  run c 'install decklog /usr/local/bin && cp deploy/decklog.service /etc/systemd/system && systemctl start decklog &&
    decklog ctl put colour blue' OK
  run c "$main_pid >pid && $1" '...dynamic user.../usr/local/bin/decklog overrides.../etc/systemd/system/decklog.service overrides...'
  run c "$2 && $main_pid | cmp pid && $1" ...
  follow_in_turn c upgrades 'Switch from the archive to the package'
  run c 'etcdctl get colour --print-value-only' blue
}

# The unit forbids the new directory of the raft log, until it is added as the message says.
check_move_of_the_log() {
  run a 'systemctl stop decklog && install -d -o decklog /srv/wal && mv /var/lib/decklog/member/wal/* /srv/wal &&
    echo ETCD_WAL_DIR=/srv/wal >>/etc/decklog/member.env && systemctl start --no-block decklog'
  run a 'journalctl --unit decklog --output cat | grep Read-only' '.../srv/wal...ReadWritePaths=...'
  run a 'printf "[Service]\nReadWritePaths=/srv/wal\n" | install -D -m 0644 /dev/stdin /etc/systemd/system/decklog.service.d/log.conf &&
    systemctl daemon-reload && systemctl restart decklog && etcdctl get colour --print-value-only' blue
}

scenario_deb_life_cycle() {
  check_life_cycle 'apt install ./@/*.deb' 'apt remove decklog' 'apt purge decklog'
  check_move_of_the_log
  check_other_hosts 'apt install ./old/*.deb' 'apt purge decklog'
}

# On these hosts, rpm does not know the system's packages.
scenario_rpm_life_cycle() {
  check_life_cycle 'rpm --upgrade --oldpackage --nodeps @/*.rpm' 'rpm --erase decklog decklog-etcdctl'
}
