# shellcheck shell=bash disable=SC2154
# One member under the largest load, and its start after a crash. The store stays for the next parts.
rm -rf one one.log
launch 1 8192 "$server" one
await_read 1
kube 100000 one.json --endpoint "$(client 1)" --pid "${pids[1]}"
describe one.json
echo "compactions that had not ended: $(($(metric 1 'grpc_server_started_total.*"Compact"') - $(grep -c 'finished compaction' one.log)))"
echo "highest memory: $(peak_mib 1) MiB; data directory: $(gigabytes one); keys: $(metric 1 etcd_debugging_mvcc_keys_total)"

stop 1 KILL
drop_page_cache one
began=$(date +%s%3N)
launch 1 8192 "$server" one
await_read 1
echo "first read after kill -9, with a cold page cache: $(($(date +%s%3N) - began)) ms; highest memory: $(peak_mib 1) MiB"
stop 1
