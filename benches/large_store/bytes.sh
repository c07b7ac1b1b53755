# shellcheck shell=bash disable=SC2154
# The bytes that a store of 10 KB values moves on the disk: after a start, and when 2 % of the values are overwritten at
# random between compactions. The page cache is emptied before each step, as if the store were far larger than the memory.
keys=$((${BYTES_MB:-2000} * 100))
io() { awk -v name="$1:" '$1 == name { print $2 }' "/proc/${pids[1]}/io"; }
times() { awk -v bytes="$1" -v values="$2" 'BEGIN { printf "%.2f", bytes / values / 10000 }'; } # times BYTES VALUES
load() { "$decklog" bench "$@" --endpoint "$(client 1)" --keys "$keys" --value-size 10000 --warm-up 0 --seconds 3600 >/dev/null; }
compact() { ctl 1 compaction --physical "$(status 1 Revision)" >/dev/null; }

rm -rf bytes bytes.log
launch 1 8192 "$server" bytes
await_read 1
load fill --clients 50
stop 1
drop_page_cache bytes
: >bytes.log
launch 1 8192 "$server" bytes
until grep --quiet 'verified all data' bytes.log; do sleep 0.2; done
drop_page_cache bytes
compact
echo "a start, its verification and the first compaction: the values are read $(times "$(io read_bytes)" "$keys") times"

for round in 1 2 3 4 5; do
  read=$(io read_bytes) written=$(io write_bytes)
  load put --total $((keys / 50)) --rate 1500 --seed "$round"
  # The store has written its last batch.
  sleep 1.5
  drop_page_cache bytes
  began=$(date +%s%3N)
  compact
  echo "overwrites, round $round: compaction $(($(date +%s%3N) - began)) ms; the clients' bytes are written" \
    "$(times $(($(io write_bytes) - written)) $((keys / 50))) times, and read $(times $(($(io read_bytes) - read)) $((keys / 50))) times"
done
stop 1
rm -rf bytes
