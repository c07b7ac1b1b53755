# shellcheck shell=bash disable=SC2154,SC2034
# A part of tests/manual/recipes.sh: the scenario with a standby.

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
