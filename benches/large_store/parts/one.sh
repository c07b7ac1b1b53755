# shellcheck shell=bash disable=SC2154
# One member under the largest load, and its start after a crash. The store stays for the next parts.
rm -rf one one.log
launch one 8192 "$server"
await_member one
kube 100000 one.json --endpoint "${client_url[one]}" --pid "${pids[one]}"
describe one.json
echo "compactions that had not ended: $(($(metric one 'grpc_server_started_total.*"Compact"') - $(grep -c 'finished compaction' one.log)))"
echo "highest memory: $(peak_mib one) MiB; data directory: $(gigabytes one); keys: $(metric one etcd_debugging_mvcc_keys_total)"

crash one
drop_page_cache one
began=$(milliseconds)
launch one 8192 "$server"
await_member one
echo "first read after kill -9, with a cold page cache: $(($(milliseconds) - began)) ms; highest memory: $(peak_mib one) MiB"
stop one
