# shellcheck shell=bash disable=SC2154
# The continuous backup of the store of `one`, under the same load. The restored store replaces it.
await_base() { # await_base NUMBER: sets base_seconds and base_end
  local line
  await_log one "wrote a full backup" "$1"
  line=$(grep "wrote a full backup" one.log | sed -n "$1p")
  base_seconds=$(jq '.took | (rtrimstr("s") | tonumber? | round) // 1' <<<"$line")
  base_end=$(date --date "$(jq --raw-output .ts <<<"$line")" +%s)
  echo "base $1: $(jq '.bytes / 1e8 | round / 10' <<<"$line") GB in $base_seconds s"
}
leases() { metric one etcd_debugging_lease_granted_total; }

rm -rf backup one.log
launch one 8192 "$server" --backup-to "$PWD/backup"
# The first base has no load. Later ones take longer, so a measurement of this length fits into them.
await_base 1
seconds=$base_seconds
await_log one "verified all data"
for round in $(seq "${BACKUP_ROUNDS:-1}"); do
  granted=$(leases)
  kube 100000 backup.json --endpoint "${client_url[one]}" --pid "${pids[one]}" --no-lists --warm-up 11 --seconds "$seconds" &
  loading=$!
  # The warm-up begins with a lease for events. The member finds the request within 10 s.
  while (($(leases) == granted)); do kill -0 "$loading"; sleep 0.2; done
  "$decklog" backup request-base backup >/dev/null
  wait "$loading"
  load_end=$EPOCHSECONDS
  load_began=$((load_end - $(jq '.steady.seconds | round' backup.json)))
  await_base $((round + 1))
  describe backup.json
  before=$((load_began - (base_end - base_seconds))) after=$((base_end - load_end))
  echo "the base began $before s before the measurement, and ended $after s after it"
  ((before >= 0 && after >= 0)) || echo "INVALID: these latencies include time without a base; choose fewer --seconds"
done
echo "gaps: $(metric one decklog_backup_gaps_total); failures: $(metric one decklog_backup_failures_total)"

# Events expire all the time, and a restored store has no history. This hash is that of the keys at one new write.
revision=$(ctl one put "marker-$SRANDOM" here -w fields | sed -n 's/^"Revision" : //p')
ctl one compaction $((revision - 1)) >/dev/null
hash() { ctl one endpoint hashkv --rev "$1" -w json | jq '.[0].HashKV.hash'; }
original=$(hash "$revision")
stop one
echo "backup: $(gigabytes backup)"
"$decklog" backup list backup
rm -rf one

timed restore restore --from backup --revision "$revision" --data-dir one --name one \
  --initial-cluster "$(initial_cluster one)" --initial-advertise-peer-urls "${peer_url[one]}"
launch one 8192 "$server"
await_member one
raised=$(sed -n 's/.* continues at revision \([0-9]*\)\./\1/p' restore.log)
restored=$(hash "$raised")
stop one

# A restore raises the revision. Its mark adds 17 bytes to the CRC32C: the revision, "_", and eight zeros.
crc=$((original ^ 0xffffffff))
for byte in $(printf '%016x5f%016x' "$raised" 0 | fold -w 2); do
  ((crc ^= 0x$byte, 1))
  for _ in {1..8}; do crc=$(((crc >> 1) ^ (crc & 1 ? 0x82f63b78 : 0))); done
done
echo "HashKV of the original with the mark of a restore: $((crc ^ 0xffffffff)); of the restored store: $restored"
(((crc ^ 0xffffffff) == restored))
rm -rf backup
