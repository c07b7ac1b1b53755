# shellcheck shell=bash disable=SC2154
# The store of `one` goes through a snapshot file, and through a directory of etcd. Each step removes its input.
launch one 8192 "$server"
await_member one
started_mib=$(peak_mib one)
timed save snapshot save snapshot --endpoints "${client_url[one]}"
echo "store: $(gigabytes one); snapshot: $(gigabytes snapshot); the server's highest memory: from $started_mib to $(peak_mib one) MiB"
stop one
rm -rf one

timed restore snapshot restore snapshot --data-dir one
rm snapshot
# Both conversions compare the HashKV of the old and the new data.
timed export export one
rm -rf one/member.decklog-*
timed import import one
rm -rf one/member.etcd-*
