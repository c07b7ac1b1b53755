#!/usr/bin/env bash
# Measures the time from the start of a member without data until it votes, with `auto` and a store of 100 MB.
# Each of three members loses its data in turn, so one of them is the leader. Fails above 15 s.
# Before that, on the empty store: the CPU of idle members, a failover, and the restart of the killed leader.
#
#   benches/rejoin.sh BINARY      uses the ports 23790 and 23800 of 127.61.0.1 to 127.61.0.3
set -euo pipefail
binary=$(realpath "${1:?usage: benches/rejoin.sh BINARY}")
work=$(mktemp -d)
declare -A ids
trap 'kill "${ids[@]}" 2>/dev/null || true; wait; rm -rf "$work"' EXIT
founders=m1=http://127.61.0.1:23800,m2=http://127.61.0.2:23800,m3=http://127.61.0.3:23800

start() {
  local clients=http://127.61.0.$1:23790 peers=http://127.61.0.$1:23800
  "$binary" --name "m$1" --data-dir "$work/$1" --initial-cluster-state auto --initial-cluster "$founders" \
    --listen-client-urls "$clients" --advertise-client-urls "$clients" \
    --listen-peer-urls "$peers" --initial-advertise-peer-urls "$peers" 2>"$work/$1.log" &
  ids[$1]=$!
}

until_ready() {
  local deadline=$((SECONDS + 120))
  until curl --silent --fail --noproxy '*' --max-time 5 --output /dev/null "http://127.61.0.$1:23790/readyz"; do
    ((SECONDS < deadline)) || { tail "$work/$1.log"; exit 1; }
    sleep 0.02
  done
}

for member in 1 2 3; do start "$member"; done
for member in 1 2 3; do until_ready "$member"; done

cpu_nanoseconds() { for id in "${ids[@]}"; do cat /proc/"$id"/task/*/schedstat; done | awk '{ sum += $1 } END { printf "%.0f", sum }'; }
# Threads of the start have ended by then.
sleep 15
before=$(cpu_nanoseconds)
sleep 10
echo "an idle member takes $((($(cpu_nanoseconds) - before) / 30000)) µs of CPU per second"
for _ in 1 2 3 4 5; do
  for member in 1 2 3; do
    [[ $(curl --silent --noproxy '*' "http://127.61.0.$member:23790/metrics") != *$'\netcd_server_is_leader 1'* ]] || break
  done
  began=$(date +%s%3N)
  kill -KILL "${ids[$member]}"
  wait "${ids[$member]}" 2>/dev/null || true
  until_ready $((member % 3 + 1))
  elected=$(date +%s%3N)
  start "$member"
  until_ready "$member"
  echo "failover in $((elected - began)) ms, restart in $(($(date +%s%3N) - elected)) ms"
  sleep 1
done

"$binary" bench fill --endpoint 127.61.0.1:23790 --keys 100000 --value-size 1000 >/dev/null
"$binary" ctl --endpoints 127.61.0.1:23790 endpoint status --cluster | cut -d, -f1-5
status=0
for member in 1 2 3; do
  kill -KILL "${ids[$member]}"
  wait "${ids[$member]}" 2>/dev/null || true
  rm -r "${work:?}/$member"
  began=$(date +%s%3N)
  start "$member"
  until_ready "$member"
  took=$(($(date +%s%3N) - began))
  echo "m$member votes after $took ms"
  ((took <= 15000)) || status=1
done
exit "$status"
