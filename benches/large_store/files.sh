# shellcheck shell=bash disable=SC2154
# The store of `one` goes through a snapshot file, and through a directory of etcd. Each step removes its input.
launch 1 8192 "$server" one
await_read 1
started_mib=$(peak_mib 1)
timed save snapshot save snapshot --endpoints "$(client 1)"
echo "store: $(gigabytes one); snapshot: $(gigabytes snapshot); the server's highest memory: from $started_mib to $(peak_mib 1) MiB"
stop 1
rm -rf one

timed restore snapshot restore snapshot --data-dir one
rm snapshot
# Both conversions compare the HashKV of the old and the new data.
timed export export one
rm -rf one/member.decklog-*
timed import import one
rm -rf one/member.etcd-*
