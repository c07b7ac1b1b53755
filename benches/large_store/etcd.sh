# shellcheck shell=bash disable=SC2154
# The same load on etcd and on Decklog, through the first compaction that removes history.
for program in "$etcd" "$server"; do
  name=compared-$([[ $program == "$etcd" ]] && echo etcd || echo decklog)
  echo "-- $("$program" --version | sed -n '1,2p' | xargs)"
  rm -rf "$name"
  launch 1 8192 "$program" "$name" --initial-cluster "m1=$(peer 1)"
  await_read 1
  kube 5000 "$name.json" --endpoint "$(client 1)" --pid "${pids[1]}" --seconds 660
  describe "$name.json"
  stop 1
  rm -rf "$name"
done
jq --raw-output --slurp 'map(.steady) | def ratio(field): (.[1] | field) / (.[0] | field) * 100 | round / 100;
  "Decklog / etcd: CPU per request \(ratio(.server_cpu_seconds / .operations)), memory \(ratio(.server_resident_bytes))"' \
  compared-etcd.json compared-decklog.json
