#!/usr/bin/env bash
# Measures how long writes pause when the disk of the leader is full, fails or hangs. Each program takes about 45 s.
# The leader of three members has an ext4 volume of its own. One client writes through a follower, and gives each put
# half a second. The result is the longest time between two acknowledged puts.
# Fails if the first program pauses above 3 s, or above 10 s for the hanging disk.
#
#   benches/disk_faults.sh DECKLOG [ETCD...]      needs root; uses the ports 23790 and 23800 of 127.70.0.1 to 127.70.0.3
set -euo pipefail
decklog=${1:?usage: benches/disk_faults.sh DECKLOG [ETCD...]}
work=$(mktemp -d)
disk=$work/run/1
founders=m1=http://127.70.0.1:23800,m2=http://127.70.0.2:23800,m3=http://127.70.0.3:23800
ids=()
declare -A limits=([full]=3000 [failing]=3000 [hanging]=10000)

clean_up() {
  if mountpoint -q "$disk"; then fsfreeze --unfreeze "$disk" 2>/dev/null || true; fi
  { kill -KILL "${ids[@]}" || true; wait; } 2>/dev/null
  ids=()
  if mountpoint -q "$disk"; then umount "$disk"; fi
  rm -rf "$work/run"
}
trap 'clean_up; rm -rf "$work"' EXIT

call() { # call MEMBER PATH BODY
  curl --silent --fail --noproxy '*' --max-time 0.5 --data-binary "$3" "http://127.70.0.$1:23790/v3/$2"
}
status_field() { call "$1" maintenance/status '{}' | sed -n "s/.*\"$2\": *\"\([0-9]*\)\".*/\1/p"; }
milliseconds() { echo $((${EPOCHREALTIME/[.,]/} / 1000)); }

# Returns when member 1 leads. Its id is then in `first`.
start_cluster() {
  local member clients peers deadline=$((SECONDS + 30))
  mkdir -p "$disk"
  truncate --size 1G "$work/run/image"
  mkfs.ext4 -q -m 0 "$work/run/image"
  mount -o loop "$work/run/image" "$disk"
  for member in 1 2 3; do
    clients=http://127.70.0.$member:23790 peers=http://127.70.0.$member:23800
    "$1" --name "m$member" --data-dir "$work/run/$member/data" --initial-cluster "$founders" \
      --listen-client-urls "$clients" --advertise-client-urls "$clients" \
      --listen-peer-urls "$peers" --initial-advertise-peer-urls "$peers" 2>"$work/run/$member.log" &
    ids+=($!)
  done
  until first=$(status_field 1 member_id) && [[ $(status_field 2 leader) == "$first" && $(status_field 3 leader) == "$first" ]]; do
    ((SECONDS < deadline)) || { tail "$work"/run/*.log; exit 1; }
    # Only the leader accepts this call.
    for member in 2 3; do call "$member" maintenance/transfer-leadership "{\"targetID\":\"$first\"}" >/dev/null || true; done
    sleep 0.1
  done
}

begin_fault() {
  case $1 in
    # Both commands end with an error when the space is used up.
    full) { fallocate --length 1G "$disk/most" || cat /dev/zero >"$disk/rest" || true; } 2>/dev/null ;;
    # ext4 does the same after an error of its device.
    failing) mount -o remount,abort "$disk" 2>/dev/null || ! touch "$disk/probe" 2>/dev/null ;;
    hanging) fsfreeze --freeze "$disk" ;;
  esac
}

# Writes until 3 s after a put under another leader, or for 20 s. Prints the longest pause, and the outcome.
measure() {
  local now last end leader longest=0 outcome='the leader stays'
  last=$(milliseconds)
  end=$((last + 20000))
  while now=$(milliseconds) && ((now < end)); do
    call 2 kv/put "@$work/put" >/dev/null || continue
    now=$(milliseconds)
    ((now - last <= longest)) || longest=$((now - last))
    last=$now
    if [[ $outcome == *stays ]] && leader=$(status_field 2 leader) && [[ -n $leader && $leader != "$first" ]]; then
      outcome='another member leads' end=$((now + 3000))
    fi
  done
  ((now - last <= longest)) || longest=$((now - last)) outcome='writes have not resumed'
  echo "$longest $outcome"
}

# Large values soon use up the space that the servers have allocated in advance.
echo "{\"key\":\"a2V5\",\"value\":\"$(head -c 131072 /dev/urandom | base64 --wrap 0)\"}" >"$work/put"
status=0
for program; do
  for fault in full failing hanging; do
    start_cluster "$program"
    begin_fault "$fault"
    read -r pause outcome < <(measure)
    printf '%-10s %-8s %6d ms   %s\n' "${program##*/}" "$fault" "$pause" "$outcome"
    if [[ $program == "$decklog" ]] && [[ $outcome != another* || $pause -gt ${limits[$fault]} ]]; then status=1; fi
    clean_up
  done
done
exit "$status"
