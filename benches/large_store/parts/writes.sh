# shellcheck shell=bash disable=SC2154
# The bytes that three members write to the device for 1,000 puts of 256 bytes a second, with a compaction every minute.
# shellcheck source=benches/large_store/device.sh
. "$root/benches/large_store/device.sh"
members=(writes-{1,2,3})
for program in "${compared[@]}"; do
  print_version "$program"
  rm -rf "${members[@]}"
  start_cluster "${members[*]}" "$program" --auto-compaction-mode periodic --auto-compaction-retention 1m
  before=$(device_written_bytes)
  checked_load put --endpoint "$(endpoints "${members[@]}")" --rate 1000 --warm-up 0 --seconds "${WRITES_SECONDS:-300}"
  after=$(device_written_bytes)
  echo "device bytes per put: $(((after - before) / $(status writes-1 Revision)))"
  crash "${members[@]}"
  rm -rf "${members[@]}"
done
