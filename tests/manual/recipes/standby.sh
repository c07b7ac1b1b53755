# shellcheck shell=bash disable=SC2154,SC2034
# A part of tests/manual/recipes.sh: the scenarios with a standby. tests/deploy/kubeadm/standby.sh adds real Kubernetes.

scenario_second_site() {
  local host
  production_cluster
  switch_on d
  install_host d
  follow standby 'Attach the standby' 'Monitor the lag' 'If its data diverges'
  check_standby d

  # The link fails before the site does, so the standby lacks a write of a and b. It has all writes of c.
  run c 'systemctl stop decklog'
  run d 'curl -sS http://127.0.0.1:2381/readyz' ok
  set_links down d
  paint red
  check_colour red a b
  run d 'curl -sS http://127.0.0.1:2381/metrics | grep "^decklog_standby_lag_seconds [1-9]"' ...
  switch_off a b c
  # A lost site does not even refuse connections.
  set_links down a b c
  set_links up d
  follow standby 'Fail over'
  run '' 'sed -i "s|ENDPOINTS=.*|ENDPOINTS=https://10.0.0.4:2379|" client/env'
  check_colour blue d

  follow standby 'Grow back to three members'
  for host in e f; do
    add_host "$host"
    switch_on "$host"
    install_host "$host"
  done
  follow_on ef production '5. Start'
  check_voters
  paint green

  set_links up a b c
  switch_on c
  client "etcdctl member list | grep ' c, '" '..., false'
  run_blocks "$(section cluster 'Remove a member' | sed -n 's/ d\([$,]\)/ c\1/; /^3\./q; p')"
  switch_on a b
  run ab 'curl -sS http://127.0.0.1:2381/readyz' '...has stopped serving...'
  follow standby 'When the old site returns'
  run b 'decklog rescue /var/lib/decklog.old.* lost.db && decklog open lost.db -- etcdctl get /shop/colour' $'.../shop/colour\nred'
  install_host a
  run_blocks "$(section standby 'Attach the standby' | sed 's/^d\$/a$/')"
  check_standby a
  check_colour green d e f
  wait_for_backup
  follow backup 'Verify a backup'
}

set_links() { # set_links up|down HOST...
  local host
  for host in "${@:2}"; do ip link set dev "to-$host" "$1"; done
}

check_standby() { # check_standby HOST: it is ready, and a learner without a client URL
  run "$1" 'curl -sS http://127.0.0.1:2381/readyz' ok
  client "etcdctl member list | grep -v false" "<ID>, started, $1, https://$(address_of "$1"):2380, , true"
  check_voters
}

scenario_beside_etcd() {
  local attach
  attach=$(section standby 'Attach it to etcd')
  etcd_with_kubeadm_ca
  switch_on d
  run_blocks "${attach%%$'\n'3. *}"
  run_blocks "$(section production '4. Install' | only_for d)"
  run_blocks "${attach#*$'\n'4. }"
  follow standby 'Compare the hash'
  follow standby 'Monitor the lag'

  # A time is refused if the standby was behind near it, so this looks for one that is not.
  for _ in {1..10}; do
    wait_for_backup d
    values[TIME]=$(date -u +%FT%T.%6NZ)
    client 'etcdctl del /shop/colour' 1
    wait_for_backup d
    [[ $(on d "decklog restore --from $backup $with_key --time ${values[TIME]} --dry-run") != *Found:* ]] || break
    paint blue
  done
  open_fresh_shells
  run_blocks "$(section standby 'Restore a deleted namespace' | sed '/^ *a\$/d; s/--namespace <NAMESPACE>/--prefix <PREFIX>/')"
  check_colour blue a
  printf 'standby.md: %s\n' 'Attach it to etcd' 'Restore a deleted namespace' >>"$work/followed"

  follow standby 'Detach the standby'
  client 'etcdctl member list | wc -l' 1
  paint green
  run_blocks "${attach#*$'\n'4. }"
  wait_for_backup d
  run d "decklog restore --from $backup $with_key --time <TIME> --dry-run" ...Found:...

  follow standby 'Recover the whole cluster'
  run '' 'scp d:/root/restored.db a:/root'
  run a 'systemctl stop etcd && rm -r /var/lib/etcd/default &&
    original-etcdctl snapshot restore restored.db --data-dir /var/lib/etcd/default --name a \
    --initial-{cluster=a,advertise-peer-urls}=https://10.0.0.1:2380 && chown -R etcd /var/lib/etcd && systemctl start etcd' ...
  check_colour green a
  client 'etcdctl get any -w fields | grep -E "^.Revision. : [0-9]{10}"' ...
  run_blocks "${attach#*$'\n'4. }"
  paint red
  wait_for_backup d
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
