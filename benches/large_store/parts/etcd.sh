# shellcheck shell=bash disable=SC2154
# The same load on etcd and on Decklog, through the first compaction that removes history.
for program in "$etcd" "$server"; do
  name=compared-$([[ $program == "$etcd" ]] && echo etcd || echo decklog)
  print_version "$program"
  rm -rf "$name"
  assign_urls "$name"
  launch "$name" 8192 "$program" --initial-cluster "$(initial_cluster "$name")"
  await_member "$name"
  kube 5000 "$name.json" --endpoint "${client_url[$name]}" --pid "${pids[$name]}" --seconds 660
  describe "$name.json"
  stop "$name"
  rm -rf "$name"
done
jq --raw-output --slurp 'map(.steady) | def ratio(field): (.[1] | field) / (.[0] | field) * 100 | round / 100;
  "Decklog / etcd: CPU per request \(ratio(.server_cpu_seconds / .operations)), memory \(ratio(.server_resident_bytes))"' \
  compared-etcd.json compared-decklog.json
