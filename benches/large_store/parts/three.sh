# shellcheck shell=bash disable=SC2154
# Three members under 1500 puts of 10 KB a second, for THREE_STEADY compactions. Then the third is away for a minute, and
# later loses its data.
# They share one disk, so they get a longer election timeout.
keys=$((${THREE_MB:-8000} * 100))
member() { # member NUMBER FLAGS...
  launch "three-$1" 1024 "$server" --initial-cluster "$(initial_cluster three-{1,2,3})" \
    --election-timeout 3000 --auto-compaction-mode periodic --auto-compaction-retention 30s "${@:2}"
}
snapshots() {
  local sent='etcd_network_snapshot_send_(success|failures)'
  echo $(($(metric three-1 "$sent") + $(metric three-2 "$sent")))
}
catch_up() { # catch_up CASE FLAGS...: ends when the member answers a linearizable read within a second
  local began=$SECONDS before
  before=$(snapshots)
  member 3 "${@:2}"
  await_member three-3
  echo "$1: in sync after $((SECONDS - began)) s, with $(($(snapshots) - before)) snapshots and at most $(peak_mib three-3) MiB"
}

rm -rf three-? three-?.log
assign_urls three-{1,2,3}
for number in 1 2 3; do member $number; done
await_member three-1
ctl three-1 --endpoints "$(endpoints three-2 three-3)" move-leader "$(printf %x "$(status three-1 MemberID)")" >/dev/null
load=("$decklog" bench --json --endpoint "$(endpoints three-1)" --keys "$keys" --value-size 10000 --seconds 3600)
"${load[@]}" fill --clients 50 >three-fill.json
echo "fill: $(jq '.seconds | round' three-fill.json) s"
term=$(status three-1 RaftTerm)
# The load ends with its input.
"${load[@]}" put --rate 1500 --steered >three.json < <(echo && until [[ -e three-done || ! -e /proc/$$ ]]; do sleep 1; done) &
loading=$!

# Each compaction keeps 30 s of history. Its removal must end before the next one begins.
for _ in $(seq "${THREE_STEADY:-6}"); do
  sleep 30
  echo "stores: $(for number in 1 2 3; do gigabytes "three-$number"; echo ,; done | xargs | sed 's/ ,/,/g; s/,$//')"
done
echo "compactions: $(cat three-?.log | jq --raw-output --raw-input 'fromjson? | select(.msg == "finished compaction").took' | xargs)"

stop three-3
sleep 60
catch_up "away for 60 s"
crash three-3
rm -rf three-3
catch_up wiped --rejoin --promote-when-ready

touch three-done
wait "$loading"
rm three-done
jq --raw-output '"\(.operations_per_second | round) puts a second, p99 \(.latency_us.p99 / 1000 | round) ms, errors: \(.errors)"' three.json
echo "elections: $(($(status three-1 RaftTerm) - term)); highest memory: $(peak_mib three-1), $(peak_mib three-2) and $(peak_mib three-3) MiB; the leader's directory: $(gigabytes three-1)"
stop three-{1,2,3}
rm -rf three-?
