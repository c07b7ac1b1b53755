# shellcheck shell=bash disable=SC2154
# The continuous backup of the store of `one`, under the same load. The restored store replaces it.
rm -rf backup one.log
launch 1 8192 "$server" one --backup-to "$PWD/backup"
await_read 1
kube 100000 backup.json --endpoint "$(client 1)" --pid "${pids[1]}" --no-lists --seconds 330
describe backup.json
until grep "wrote a base" one.log; do sleep 1; done
echo "gaps: $(metric 1 decklog_backup_gaps_total); failures: $(metric 1 decklog_backup_failures_total)"

# Events expire all the time, and a restored store has no history. This hash is that of the keys at one new write.
revision=$(ctl 1 put "marker-$SRANDOM" here -w fields | sed -n 's/^"Revision" : //p')
ctl 1 compaction $((revision - 1)) >/dev/null
hash() { ctl 1 endpoint hashkv --rev "$1" -w json | jq '.[0].HashKV.hash'; }
original=$(hash "$revision")
stop 1
echo "backup: $(gigabytes backup)"
"$decklog" backup list backup
rm -rf one

timed restore restore --from backup --revision "$revision" --data-dir one --name m1 \
  --initial-cluster "m1=$(peer 1)" --initial-advertise-peer-urls "$(peer 1)"
launch 1 8192 "$server" one
await_read 1
raised=$(sed -n 's/.* continues at revision \([0-9]*\)\./\1/p' restore.log)
restored=$(hash "$raised")
stop 1

# A restore raises the revision. Its mark adds 17 bytes to the CRC32C: the revision, "_", and eight zeros.
crc=$((original ^ 0xffffffff))
for byte in $(printf '%016x5f%016x' "$raised" 0 | fold -w 2); do
  ((crc ^= 0x$byte, 1))
  for _ in {1..8}; do crc=$(((crc >> 1) ^ (crc & 1 ? 0x82f63b78 : 0))); done
done
echo "HashKV of the original with the mark of a restore: $((crc ^ 0xffffffff)); of the restored store: $restored"
(((crc ^ 0xffffffff) == restored))
rm -rf backup
