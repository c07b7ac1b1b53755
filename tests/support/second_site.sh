# shellcheck shell=bash disable=SC2034,SC2154
# A second site at a round trip of 100 ms, a standby in it, and the standby's faults. Source it after members.sh. Needs root.
#
# The script sets $binary, calls `enter_namespaces`, changes to $work, and calls `connect_sites`. The voters are `one`, `two`
# and `three`, and the standby is `standby`. With TLS, ${client_tls[@]} and ${member_tls[@]} have the flags.

near=192.0.2.1 far=192.0.2.2
voters=(one two three) client_tls=() member_tls=()

# Runs the script again with its own network and mounts. Nothing can be fetched from there.
enter_namespaces() { # enter_namespaces ARGUMENT...
  [[ ${SECOND_SITE_PID:-} == "$$" ]] || SECOND_SITE_PID=$$ exec unshare --net --mount "$0" "$@"
  unset {http,https,all}_proxy {HTTP,HTTPS,ALL}_PROXY
  ip link set lo up
}

# Afterwards, "${in_second_site[@]}" is the prefix of a command that runs there.
connect_sites() {
  start link unshare --net python3 "$root/tests/support/delayed_link.py" 50
  in_second_site=(nsenter --target "${pids[link]}" --net)
  await link "${in_second_site[@]}" ip link set near netns $$
  # Large packets save the link CPU, and a long queue keeps it from losing any.
  ip -batch - <<<"address add $near/24 dev near
    link set near mtu 9000 txqueuelen 10000 up"
  "${in_second_site[@]}" ip -batch - <<<"address add $far/24 dev far
    link set far mtu 9000 txqueuelen 10000 up
    link set lo up"
  place "$near" "${voters[@]}"
  place "$far" standby
}

place() { # place ADDRESS NAME...
  local name client_port peer_port
  for name in "${@:2}"; do
    free_ports client_port peer_port
    client_url[$name]=$scheme://$1:$client_port peer_url[$name]=$scheme://$1:$peer_port
  done
}

ctl() { "$DECKLOG_PEERS/bin/etcdctl" "${client_tls[@]}" --{dial,command}-timeout=30s --endpoints "${client_url[$1]}" "${@:2}"; }
status_field() { ctl "$1" endpoint status -w fields | awk -v name="\"$2\"" '$1 == name && !found++ { print $3 }'; }
http_get() { # http_get NAME PATH: from the member's own site
  local site=()
  [[ ${client_url[$1]} != *//$far:* ]] || site=("${in_second_site[@]}")
  "${site[@]}" curl --silent --show-error --fail --max-time 30 "${client_tls[@]}" "${client_url[$1]}$2"
}
member_is_ready() { http_get "$1" /health; }
leads() { [[ $(metric etcd_server_is_leader "$1") == 1 ]]; }
find_leader() { for leader in "$@"; do ! leads "$leader" || return 0; done; return 1; } # find_leader NAME...: sets $leader

# Prints the sum over labels and members. A series that does not exist yet counts as 0.
metric() { # metric PATTERN NAME...
  local name
  for name in "${@:2}"; do http_get "$name" /metrics || exit; done | awk "/^$1[{ ]/ { sum += \$NF } END { printf \"%.12g\\n\", sum }"
}
snapshots_begun() { metric 'etcd_network_snapshot_send_(success|failures|inflights_total)' "${voters[@]}"; }
is_sending_snapshot() { (($(metric etcd_network_snapshot_send_inflights_total "${voters[@]}") > 0)); }

check_load() { # check_load FILE: the result of `decklog bench --json`
  jq --exit-status --slurp '.[0] | .operations > 0 and .errors == {}' "$1" >/dev/null || die "requests have failed: $(<"$1")"
}
put_keys() { # put_keys COUNT VALUE_BYTES [FLAG...]
  "$binary" bench fill --json "${client_tls[@]}" --endpoints "$(endpoints "${voters[@]}")" --keys "$1" --value-size "${@:2}" \
    >keys.json || die "cannot put keys: $(<keys.json)"
  check_load keys.json
}

# The cluster accepts a member only after its voters have been connected for five seconds.
add_standby() {
  local name
  await one ctl one member add standby --learner --peer-urls "${peer_url[standby]}"
  # After a linearizable read, each voter knows the new member.
  for name in "${voters[@]}"; do ctl "$name" get probe; done
}
start_standby() {
  start_member standby "${in_second_site[@]}" "$binary" --standby --memory-limit 256MiB --data-dir "$work/disk/standby" \
    --initial-cluster-state existing --initial-cluster "$(initial_cluster "${voters[@]}" standby)" "${member_tls[@]}"
}
standby_has() { (($(status_field standby Revision) >= $1)); } # standby_has REVISION
await_standby() {
  await standby standby_has "$(status_field one Revision)"
  await standby http_get standby /readyz
  [[ $(metric decklog_standby standby) == 1 ]] || die "the fourth member is not a standby"
}

mount_disk() { mkdir disk && mount -t tmpfs -o "size=$1m" tmpfs disk; } # mount_disk MIB
unmount_disk() { ! mountpoint --quiet disk || umount --lazy disk; }
# A member frees its reserve when it notices a full disk, so `filler` keeps filling it.
fill_disk() {
  mountpoint --quiet disk || die "the standby has no disk of its own to fill"
  cat /dev/zero >>disk/filler 2>/dev/null || true
  start filler sh -c 'while sleep 0.1; do cat /dev/zero >>disk/filler 2>/dev/null; done'
}
free_disk() { [[ ! -v pids[filler] ]] || { stop filler; rm disk/filler; }; }
# These are more than the two WAL segments that a member allocates in advance.
put_large_values() { put_keys 80 500000 --clients 2 --key-size 32; }
check_full() { # check_full REVISION: one that the standby had no space for
  local revision
  revision=$(metric etcd_debugging_mvcc_current_revision standby)
  [[ $(metric decklog_disk_full standby) == 1 ]] && ((0 < revision && revision < $1)) || die "the full disk has not stopped the standby"
}

link_bytes() { ip -json -statistics link show near | jq '.[0].stats64.tx.bytes'; }
link_has_passed() { (($(link_bytes) > $1)); }
# Starts a standby that needs a snapshot, and freezes it in the middle. Meanwhile, the link passes only 1 MB a second.
freeze_in_snapshot() {
  tc qdisc add dev near root tbf rate 8mbit burst 64kb latency 200ms
  start_standby
  await standby is_sending_snapshot
  await standby link_has_passed $(($(link_bytes) + 500000))
  kill -STOP "${pids[standby]}"
  tc qdisc delete dev near root
  is_sending_snapshot || die "the snapshot ended before the standby was frozen"
}
