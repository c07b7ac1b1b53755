# shellcheck shell=bash disable=SC2154,SC2034
# A part of tests/manual/recipes.sh: how scenarios follow a page, the clusters with which they begin, and their shared checks.

values=([OLD]=1.0.0 [NEW]=1.0.1 [TOKEN]=moved [APP]=shop [PREFIX]=/shop/ [FILE]=saved.db [ENDPOINTS]='http://10.0.0.1:2379,http://10.0.0.2:2379,http://10.0.0.3:2379')
backup=/mnt/backup/decklog
with_key='--backup-key-file /etc/decklog/backup.key'

# On busy cores, a login or a write can take longer than etcdctl waits by default.
execute() { output=$(on "$1" "export ETCDCTL_DIAL_TIMEOUT=20s ETCDCTL_COMMAND_TIMEOUT=20s; $2"); }

# Members need some time, so reads and refused commands are repeated.
may_repeat() {
  local reads='etcdctl (endpoint|member list|get)|decklog (move|health|backup)|--dry-run|^(curl|journalctl|grep)'
  [[ $1 =~ $reads || $output == Error:* ]]
}

show_logs() {
  local host
  for host in "${!nspawn_ids[@]}"; do
    echo "--- the log of $host"
    on "$host" 'journalctl --quiet --output cat --lines 6 --unit decklog --unit decklog-backup --unit etcd' || true
  done
  # The threads that still run show where a server waits.
  ps -L -o pid,comm,wchan:32 -C decklog || true
}

# A reader may begin at any section, so each gets fresh shells, and must set its own variables.
follow() { # follow PAGE HEADING...
  local heading
  for heading in "${@:2}"; do
    open_fresh_shells
    run_blocks "$(section "$1" "$heading")"
    echo "$1.md: $heading" >>"$work/followed"
  done
}

follow_on() { # follow_on HOSTS PAGE HEADING: only these hosts take the steps that are for all
  open_fresh_shells
  run_blocks "$(section "$2" "$3" | sed -E "s/^( *)abc\\$/\\1$1$/")"
  echo "$2.md: $3" >>"$work/followed"
}

# Filters for the text of a section.
only_steps() { awk -v first="$1" -v last="$2" '/^[0-9]+\. / { step = $1 + 0 } step >= first && step <= last'; }
for_host() { sed -E "s/^( *)(a|abc)\\$/\\1$1$/"; }

follow_in_turn() { # follow_in_turn 'HOST...' PAGE HEADING: each host completes all steps before the next one begins
  local host
  open_fresh_shells
  for host in $1; do run_blocks "$(section "$2" "$3" | for_host "$host")"; done
  echo "$2.md: $3" >>"$work/followed"
}

paste_on() { # paste_on HOST TEXT: runs all commands, as a reader does who overlooks a failure
  local commands
  commands=$(sed -nE 's/^ *([a-f]+\$|>) //p' <<<"$2")
  [[ -n $commands ]] || die "there are no commands in: $2"
  run "$1" "$commands"$'\necho pasted' ...pasted
}

volume_steps() { # volume_steps LAST_STEP
  section after-the-move 'Move the data' | only_steps 1 2
  section after-the-move 'Move a dedicated volume'
  section after-the-move 'Move the data' | only_steps 4 "$1"
}

move_volume() { # move_volume HOST [WAL_DIRECTORY]
  open_fresh_shells
  run_blocks "$(volume_steps 5 | for_host "$1" | sed "s|chown -R decklog:|& ${2:-}|")"
  echo 'after-the-move.md: Move a dedicated volume' >>"$work/followed"
}

client() { open_fresh_shells; run '' ". client/env && $1" "${2:-}"; } # client COMMAND [EXPECTED]
paint() { client "etcdctl put /shop/colour $1" OK; }
check_voters() { client "etcdctl member list | grep -c ', started, .*false'" 3; }
check_colour() { # check_colour VALUE [HOST...]: each of these members has it
  local host hosts=${*:2}
  for host in ${hosts:-a b c}; do
    client "ETCDCTL_ENDPOINTS=\${ETCDCTL_ENDPOINTS%%:*}://$(address_of "$host"):2379 etcdctl get /shop/colour --print-value-only" "$1"
  done
}

wait_for_backup() {
  client 'etcdctl get any -w fields' '..."Revision" : <SAVED>...'
  run a "decklog restore --from $backup $with_key --revision <SAVED> --dry-run" "...Found:  revision ${values[SAVED]} ..."
}

set_on() { run "$1" "echo $2 >>/etc/decklog/member.env && systemctl restart decklog"; } # set_on HOSTS SETTING
lose_data() { run "$1" 'systemctl stop decklog && rm -r /var/lib/decklog/*'; }

production_cluster() {
  local steps
  mapfile -t steps < <(sed -n 's/^## \([0-9]\)/\1/p' "$root/docs/production.md")
  follow production "${steps[@]:0:2}"
  # An editor may save the template with CRLF, and without a final newline.
  run '' 'sed -i "s/$/\r/" member.env && truncate --size -2 member.env'
  follow production "${steps[@]:2}"
  paint blue
  check_colour blue
}

# Other recipes refer to these steps, for one host.
install_steps() { section production '3. Prepare a directory for each host' && section production '4. Install'; }
only_for() { sed "s/^abc\\$/$1$/; s/in a b c;/in $1;/; s/in a=[^;]*/in $1=$(address_of "$1")/"; } # only_for HOST
install_host() { run_blocks "$(install_steps | only_for "$1")"; }

install_host_from_archive() {
  run_blocks "$(section install 'Install the archive' | only_for "$1")"
  echo 'install.md: Install the archive' >>"$work/followed"
  run_blocks "$(install_steps | sed '/^abc\$ apt install/,+1d' | only_for "$1")"
}

# The other clusters are for recipes that lead towards the production cluster. They have only its names and URLs,
# and their operator has etcd's own etcdctl.
write_plain_settings() { # write_plain_settings FILE
  local host
  for host in a b c; do
    grep -E '^ETCD_(NAME|INITIAL_CLUSTER.*|.*_URLS)=' "$root/docs/production.md" |
      sed "s/@NAME@/$host/; s/@ADDRESS@/$(address_of "$host")/; s/https:/http:/g" | install -D -m 0644 /dev/stdin "$hosts_folder/$host$1"
  done
  run '' 'ln -sf original-etcdctl /usr/local/bin/etcdctl'
  run '' 'mkdir client && echo export ETCDCTL_ENDPOINTS=<ENDPOINTS> >client/env'
}

copy_archive() { run abc 'install decklog /usr/local/bin && cp deploy/decklog.service /etc/systemd/system'; }

start_unit() {
  run abc "systemctl start --no-block $1"
  run abc "systemctl start $1"
  paint blue
}

plain_cluster() {
  write_plain_settings /etc/decklog/member.env
  copy_archive
  start_unit decklog
}

# A bind mount is a volume as far as `mv` and `umount` can tell, and it outlasts a reboot.
give_volume() { # give_volume HOSTS
  run "$1" 'mkdir -p /volume/lost+found /var/lib/etcd && echo /volume /var/lib/etcd none bind 0 0 >>/etc/fstab && mount /var/lib/etcd'
}

etcd_cluster() {
  local host
  write_plain_settings /etc/default/etcd
  copy_archive
  for host in a b c; do
    cp "$root/tests/manual/recipes/etcd.service" "$hosts_folder/$host/usr/lib/systemd/system"
    record_package "$host" etcd-server 3.5
  done
  run abc 'sed -i /STATE=auto/d /etc/default/etcd && useradd --system etcd && install -d -m 0700 -o etcd -g etcd /var/lib/etcd'
  start_unit etcd
}

# The manual of 0.4.0 has left these files. Unlike there, the client's certificate names its address, so the peer port
# has no other reason to refuse it.
one_ca_cluster() {
  write_plain_settings /etc/decklog/member.env
  copy_archive
  follow production '1. Create the certificate authorities'
  run '' 'rm peer-ca.* && . ./issue.sh && for host in a=1 b=2 c=3 client=254; do issue ca ${host%=*} member IP:10.0.0.${host#*=}; done' ...
  run '' 'for host in a b c; do scp ca.crt $host/* $host:/etc/decklog; done && sed -i s/http:/https:/g client/env &&
    echo export ETCDCTL_CACERT=ca.crt ETCDCTL_CERT=client/member.crt ETCDCTL_KEY=client/member.key >>client/env'
  run abc 'cd /etc/decklog && useradd --system --uid 379 decklog && chown decklog * && sed -i /METRICS/!s/http:/https:/g member.env &&
    printf "%s\n" ETCD_{,PEER_}{CERT_FILE=$PWD/member.crt,KEY_FILE=$PWD/member.key,TRUSTED_CA_FILE=$PWD/ca.crt} >>member.env'
  start_unit decklog
}

# In a container, systemd silently leaves out the restrictions that it cannot apply.
check_sandbox() { # check_sandbox USER_ID [UNIT]
  run a 'cd "/proc/$(systemctl show --value --property MainPID '"${2:-decklog}"')" &&
    grep -E "^(Uid|Seccomp):" status && test ! -w root/etc && test ! -e root/root/decklog' $'Uid:\t'"$1"$'...\nSeccomp:\t2'
}

# One member of etcd, which requires certificates from one CA on both ports.
etcd_with_kubeadm_ca() {
  local pki=/etc/kubernetes/pki/etcd
  follow production '1. Create the certificate authorities'
  run a "mkdir -p $pki /etc/default /var/lib/etcd && useradd --system etcd"
  run '' ". ./issue.sh && issue ca a member IP:10.0.0.1 && issue ca client client && scp ca.* a/* a:$pki" ...
  run '' 'echo export ETCDCTL_{ENDPOINTS=https://10.0.0.1:2379,CACERT=ca.crt,CERT=client/client.crt,KEY=client/client.key} >client/env'
  printf '%s\n' ETCD_{LISTEN,ADVERTISE}_CLIENT_URLS=https://10.0.0.1:2379 ETCD_{LISTEN,INITIAL_ADVERTISE}_PEER_URLS=https://10.0.0.1:2380 \
    ETCD_{,PEER_}{CERT_FILE=$pki/member.crt,KEY_FILE=$pki/member.key,TRUSTED_CA_FILE=$pki/ca.crt} >"$hosts_folder/a/etc/default/etcd"
  cp "$root/tests/manual/recipes/etcd.service" "$hosts_folder/a/usr/lib/systemd/system"
  run a "chown -R etcd $pki /var/lib/etcd && systemctl start etcd"
  paint blue
}
