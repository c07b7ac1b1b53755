#!/usr/bin/env bash
# Measures a standby at a round trip of 100 ms, and what it costs three voters of etcd and of Decklog. Prints the page
# benches/results/standby.md, which describes the cases. Takes about five minutes, and needs root and $TMPDIR on a disk.
#
#   benches/standby.sh BINARY [CASE...]      lag, none, healthy, full or frozen; by default all
#
# It fails if a put fails, a case was not staged, or the standby exceeds a second of lag or its memory limit.
# DECKLOG_ETCD is the path of any etcd. VOTERS, RATE, LAG_SECONDS and COST_SECONDS replace the defaults below.
set -euo pipefail
# shellcheck source=tests/support/members.sh
. "$(dirname "$0")/../tests/support/members.sh"
# shellcheck source=tests/support/second_site.sh
. "$root/tests/support/second_site.sh"
# shellcheck source=benches/large_store/device.sh
. "$root/benches/large_store/device.sh"
binary=$(realpath --canonicalize-existing "${1:?usage: benches/standby.sh BINARY [CASE...]}") cases=${*:2}
: "${cases:=lag none healthy full frozen}" "${VOTERS:=etcd Decklog}" "${RATE:=1000}" "${LAG_SECONDS:=30}" "${COST_SECONDS:=12}"
# More entries than etcd's --snapshot-count, so that an empty standby needs a snapshot.
keys=12000

[[ "$cases " =~ ^((lag|none|healthy|full|frozen) )+$ ]] || die "unknown case in '$cases': use lag, none, healthy, full or frozen"
[[ "$VOTERS " =~ ^((etcd|Decklog) )+$ ]] || die "unknown VOTERS '$VOTERS': use etcd or Decklog"
((EUID == 0)) || die "namespaces need root: run this with sudo"
[[ -x $etcd && -x $DECKLOG_PEERS/bin/etcdctl ]] || die "etcd or etcdctl is missing: run tests/support/fetch.sh basics etcd"
enter_namespaces "$@"
use_work_directory
cd "$work"
[[ $(stat --file-system --format %T .) != tmpfs ]] || die "\$TMPDIR is in memory: choose a directory on a disk"
# Without a block device, fail before the first case.
[[ $cases == lag ]] || device_written_bytes >/dev/null
clean_up() { unmount_disk; }

holds() { awk "BEGIN { exit !($1) }"; }
peak_mib() { awk '/VmHWM/ { print int($2 / 1024) }' "/proc/${pids[$1]}/status"; }
# A file may vanish during the count.
directory_mib() { { du --summarize --total --block-size=1M "$@" 2>/dev/null || true; } | awk 'END { print $1 }'; }
row() { printf '| %s ' "$@"; echo '|'; }

# The voters have the same history in each case.
stage() {
  local program=("$binary")
  [[ $kind == Decklog ]] || program=("$etcd" --snapshot-count 10000)
  start_cluster "${voters[*]}" "${program[@]}"
  case $case in
    lag) mkdir disk ;;
    *) mount_disk $((512 + RATE * COST_SECONDS / 250)) ;;
  esac
  case $case in lag | healthy | full) add_standby; start_standby; await_standby ;; esac
  [[ $case != full ]] || fill_disk
  put_large_values
  case $case in lag | healthy) await_standby ;; esac
  put_keys "$keys" 1000
  case $case in
    lag | healthy) await_standby ;;
    frozen) add_standby; freeze_in_snapshot ;;
  esac
  await one find_leader "${voters[@]}"
}

# Steers the load tool, which measures from the first line of this output to its end.
observe() { # observe SECONDS
  local end
  sleep 1
  echo
  end=$((${EPOCHREALTIME//[.,]/} + $1 * 1000000))
  while ((${EPOCHREALTIME//[.,]/} < end)); do
    [[ $case != lag ]] || metric decklog_standby_lag_seconds standby >>lags
    sleep 0.2
  done
}

load() { # load SECONDS
  local term
  term=$(status_field one RaftTerm)
  observe "$1" | "$binary" bench put --json --steered --rate "$RATE" --keys "$keys" --value-size 1000 \
    --endpoints "${client_url[$leader]}" --pid "${pids[one]}" --pid "${pids[two]}" --pid "${pids[three]}" >load.json ||
    die "the load has failed: $(<load.json)"
  check_load load.json
  rate=$(jq '.operations_per_second | round' load.json)
  holds "$rate >= 0.95 * $RATE" || die "the voters took only $rate puts a second: use an idle machine"
  [[ $(status_field one RaftTerm) == "$term" ]] || die "the voters have held an election"
}

measure_lag() {
  local least median most peak
  load "$LAG_SECONDS"
  await_standby
  read -r least median most < <(jq --slurp --raw-output 'map(. * 1000 | round) | sort | [first, .[length / 2 | floor], last] | @tsv' lags)
  ((least >= 100)) || die "a lag of $least ms is below the round trip: the delay or the gauge does not work"
  peak=$(peak_mib standby)
  ((most < 1000 && peak <= 256)) || missed+=" Beside $kind, it reached $most ms and $peak MiB."
  row "$kind" "$rate" "$median" "$most" "$peak" | tee --append lag.rows >&2
}

measure_cost() {
  local name written written_after sent figures revision snapshots
  written=$(device_written_bytes)
  sent=$(link_bytes) revision=$(status_field "$leader" Revision)
  # This resets the peak RSS.
  for name in "${voters[@]}"; do echo 5 >"/proc/${pids[$name]}/clear_refs"; done
  load "$COST_SECONDS"
  written_after=$(device_written_bytes)
  mapfile -t figures < <(jq '(.server_cpu_us_per_operation | round), (.latency_us | .p50, .p99, .max | . / 100 | round / 10)' load.json)
  figures+=("$(peak_mib "$leader")" $(($(peak_mib one) + $(peak_mib two) + $(peak_mib three))))
  figures+=("$(directory_mib "${voters[@]}")" $(((written_after - written) >> 20)) $((($(link_bytes) - sent) >> 20)))
  snapshots=$(snapshots_begun)
  case $case in
    healthy) patience=5 await_standby ;;
    full) check_full "$revision" ;;
    frozen)
      [[ $(ps -o state= "${pids[standby]}") == T && $(metric etcd_network_snapshot_send_success "${voters[@]}") == 0 ]] ||
        die "the standby has not stayed frozen in its snapshot" ;;
  esac
  row "$kind" "$case" "${figures[@]}" "$snapshots" | tee --append cost.rows >&2
}

build=plain missed=
[[ $binary != */optimized/* ]] || build=shipped
machine="$(nproc) x $(sed -n '/^model name/{s/.*: //p;q}' /proc/cpuinfo); initial load average $(cut -d ' ' -f 1 /proc/loadavg)"
touch lag.rows cost.rows
connect_sites
for kind in $VOTERS; do
  for case in $cases; do
    echo "$SECONDS s: voters of $kind, case $case" >&2
    stage
    if [[ $case == lag ]]; then measure_lag; else measure_cost; fi
    crash "${voters[@]}" ${pids[standby]:+standby}
    free_disk
    unmount_disk
    rm -rf disk lags {one,two,three,standby}{,.log}
  done
done

cat <<PAGE
# A standby

[\`benches/standby.sh\`](../standby.sh) runs three voters and a standby on one machine, without TLS or a backup. The standby has \`--memory-limit 256MiB\`. Its link has a round trip of 100 ms, an MTU of 9000 and no loss. Each row is one run on a new cluster with about 50 MB of data, whose leader gets $RATE puts of 1 KB per second. No put failed.

Measured: $(date --utc +%F), $build build (SHA-256 $(sha256sum <"$binary" | cut -c1-8)), $machine. etcd $("$etcd" --version | sed -n 's/^etcd Version: //p') runs with \`--snapshot-count 10000\`.

## Lag

The load lasts $LAG_SECONDS s, and the standby shares the voters' disk. The lag is \`decklog_standby_lag_seconds\`, which includes a round trip, sampled about four times a second. The peak RSS counts from the standby's start.

| voters | puts/s | median lag (ms) | highest lag (ms) | standby's peak RSS (MiB) |
| --- | --- | --- | --- | --- |
$(<lag.rows)

## Cost to the voters

The load lasts $COST_SECONDS s, so the table shows only the beginning of a fault. A *full* standby has had no disk space since before that data was written. A *frozen* one got SIGSTOP while it received a snapshot.

CPU and disk are sums over the voters. Disk writes are [counted at the block device](README.md#disk-writes). Snapshots count from their start, and Decklog sends one to every new member. The standby's data is in memory, so that its fsyncs do not delay theirs, but it and the link share their cores.

| voters | standby | CPU per put (µs) | put p50 (ms) | p99 (ms) | max (ms) | leader's peak RSS (MiB) | sum of peak RSS (MiB) | disk used (MiB) | disk written (MiB) | sent to the standby (MiB) | snapshots |
| --- | --- | --- | --- | --- | --- | --- | --- | --- | --- | --- | --- |
$(<cost.rows)
PAGE
[[ -z $missed ]] || die "the standby must stay below 1 s of lag and within 256 MiB.$missed"
