# shellcheck shell=bash disable=SC2154
# The bytes that a store of 10 KB values moves on the disk: after a start, and when 2 % of the values are overwritten at
# random between compactions. The page cache is emptied before each step, as if the store were far larger than the memory.
# shellcheck source=benches/large_store/device.sh
. "$root/benches/large_store/device.sh"
# Without a block device, fail before the fill.
device_written_bytes >/dev/null
keys=$((${BYTES_MB:-2000} * 100))
io() { awk -v name="$1:" '$1 == name { print $2 }' "/proc/${pids[bytes]}/io"; }
times() { awk -v bytes="$1" -v values="$2" 'BEGIN { printf "%.2f", bytes / values / 10000 }'; } # times BYTES VALUES
load() { checked_load "$@" --endpoint "${client_url[bytes]}" --keys "$keys" --value-size 10000 --warm-up 0 --seconds 3600; }
compact() { ctl bytes compaction --physical "$(status bytes Revision)" >/dev/null; }
overwrite() { load put --total $((keys / 50)) --rate 1500 --seed "$1"; } # overwrite SEED

rm -rf bytes bytes.log
launch bytes 1024 "$server"
await_member bytes
load fill --clients 50
overwrite 0
stop bytes
drop_page_cache bytes
: >bytes.log
launch bytes 1024 "$server"
await_log bytes 'verified all data'
drop_page_cache bytes
compact
echo "a start, its verification and the first compaction: the values are read $(times "$(io read_bytes)" "$keys") times"

# After about 25 rounds, the cleaner begins to copy.
read=$(io read_bytes) written=$(device_written_bytes)
for round in $(seq "${BYTES_ROUNDS:-100}"); do
  overwrite "$round"
  # The store has written its last batch.
  sleep 1.5
  drop_page_cache bytes
  compact
  values=$((round * keys / 50)) written_now=$(device_written_bytes)
  echo "overwrites, rounds 1 to $round: the clients' bytes are written $(times $((written_now - written)) $values) times," \
    "and read $(times $(($(io read_bytes) - read)) $values) times"
done
stop bytes
rm -rf bytes
