#!/usr/bin/env bash
# Measures a large store under the load of `decklog bench kube --profile`. Needs root, for the memory limits, and jq.
#
#   benches/large_store/run.sh BINARY DIR PART...
#
#   one       one member with 8 GiB at profile 100000, then a start after kill -9; 35 minutes, 40 GB
#   backup    the store of `one` during bases of the backup (BACKUP_ROUNDS), and its restore; 25 minutes, 70 GB
#   files     that store through snapshot save, restore, export and import; 15 minutes, 40 GB
#   three     three members with 8 GB of data (THREE_MB) and 1 GiB; one is away, and then wiped; 25 minutes, 45 GB
#   bytes     the bytes on the disk for a start, and for random overwrites in 2 GB (BYTES_MB, BYTES_ROUNDS); 10 minutes
#   space     directory size and work for repeated compactions of 1 GB (SPACE_MB, SPACE_ROUNDS, SPACE_VALUES); 10 minutes
#   etcd      etcd and Decklog in turn at profile 5000; 25 minutes
#   recovery  etcd and Decklog in turn: one of three members with 8 GB (RECOVERY_MB) and 6 GiB (RECOVERY_MIB) is restarted,
#             defragmented and replaced, each within 600 s (RECOVERY_SECONDS); up to 90 minutes, and
#             55 GB, or over 80 GB if etcd falls behind and receives repeated snapshots
#   leftovers both in turn: a defragmentation and a restart after a compaction of 500,000 keys (LEFTOVERS_KEYS); 2 minutes
#   writes    both in turn: device bytes of three members over 300 s (WRITES_SECONDS); needs a dedicated volume
#
# DIR keeps data, logs and the load tool's results. PROFILE chooses another profile, and KUBE_FLAGS has more flags for
# the load tool, for example "--seconds 60". RIVAL is the path of any etcd, or of an earlier Decklog; by default etcd is
# in $DECKLOG_PEERS. SERVER measures another Decklog under the load of BINARY. ALONE=1 leaves etcd out of the last three parts.
# RECOVERY_MB and SPACE_VALUES may list several sizes, separated by spaces. RECOVERY_MIB may then list a limit for each size.
# shellcheck disable=SC2034 # The parts use the variables.
set -euo pipefail
# shellcheck source=tests/support/members.sh
. "$(dirname "$0")/../../tests/support/members.sh"
(($# >= 3)) || die "usage: benches/large_store/run.sh BINARY DIR one|backup|files|three|bytes|space|etcd|recovery|leftovers|writes..."
for program in jq curl ip /usr/bin/time; do
  command -v $program >/dev/null || die "$program is missing: install its package"
done
# A network of its own has no firewall rules, which would cost CPU.
[[ -n ${LARGE_STORE_NETWORK:-} ]] || LARGE_STORE_NETWORK=own exec unshare --net "$0" "$@"
ip link set lo up
decklog=$(realpath "$1")
etcd=$(realpath --canonicalize-missing "${RIVAL:-$DECKLOG_PEERS/bin/etcd}")
server=$(realpath "${SERVER:-$1}")
compared=("$etcd" "$server")
[[ -z ${ALONE:-} ]] || compared=("$server")
mkdir -p "$2"
use_work_directory "$2"
cd "$work"
read -ra kube_flags <<<"${KUBE_FLAGS:-}"
patience=7200
# The store of this member outlives the script, so its URLs are fixed.
client_url[one]=http://127.0.0.1:23790 peer_url[one]=http://127.0.0.1:23800

ctl() { "$decklog" ctl --endpoints "${client_url[$1]}" --command-timeout 1h "${@:2}"; } # ctl MEMBER ARGUMENTS...
status() { ctl "$1" endpoint status -w fields "${@:3}" | sed -n "/^\"$2\" : /{s///p;q}"; } # status MEMBER FIELD [FLAGS...]
metric() { curl --silent "${client_url[$1]}/metrics" | awk "/^$2/ { sum += \$2 } END { print sum + 0 }"; }
peak_mib() { awk '/VmHWM/ { print int($2 / 1024) }' "/proc/${pids[$1]}/status"; }
milliseconds() { date +%s%3N; }
print_version() { echo "-- $("$1" --version | sed -n '1,2p' | xargs)"; } # print_version PROGRAM
gigabytes() { du -s --block-size=1MB "$1" | awk '{ printf "%.1f GB", $1 / 1000 }'; }
drop_page_cache() { find "$1" -type f -exec dd if={} iflag=nocache count=0 status=none \; ; } # drop_page_cache DIR

launch() { # launch MEMBER MIB PROGRAM FLAGS...
  start_member "$1" env LIMITED_MIB="$2" LIMITED_PROGRAM="$3" "$root/tests/support/limited.sh" \
    --quota-backend-bytes $((40 << 30)) "${@:4}"
}
member_is_ready() { ctl "$1" get probe --command-timeout 1s --dial-timeout 200ms; }
has_logged() { [[ $(grep --count "$2" "$1.log") -ge ${3:-1} ]]; }
await_log() { await "$1" has_logged "$@"; } # await_log MEMBER TEXT [TIMES]

# `decklog bench` exits with 0 even if some requests fail.
checked_load() { # checked_load ARGUMENTS...
  local errors
  errors=$("$decklog" bench "$@" --json | jq --compact-output .errors)
  [[ $errors == '{}' ]] || die "requests failed: $errors"
}
kube() { # kube PROFILE RESULT FLAGS...: later flags replace earlier ones
  "$decklog" bench kube --allow-foreign-keys --json --profile "${PROFILE:-$1}" "${@:3}" "${kube_flags[@]}" >"$2"
}
describe() { # describe RESULT
  jq --raw-output '
    def ms: . / 100 | round / 10;
    def writes($name): .requests[$name] // empty | "\($name): p50 \(.latency_us.p50 | ms) ms, p99 \(.latency_us.p99 | ms) ms, max \(.latency_us.max | ms) ms";
    "fill: \(.fill.seconds | round) s; lists of the start: \(.start.seconds | round) s",
    (.steady
      | "steady: \(.operations_per_second | round) requests a second for \(.seconds | round) s, \(.server_cpu_seconds | round) s of CPU, \(.server_resident_bytes / 1e6 | round) MB resident",
        writes("usual writes"), writes("in compaction"), writes("event"),
        "CPU by thread, s: \(.server_threads | map_values(.cpu_seconds | round | select(. > 0)) | tojson); load tool: \(.own_cpu_seconds | round)",
        (.compactions[] | "compaction: \(.seconds | round) s, then \(.server_disk_bytes / 1e8 | round / 10) GB on the disk and \(.server_resident_bytes / 1e6 | round) MB resident")),
    "errors: \([(.fill, .start, .steady).requests[].errors] | add | tojson)"' "$1"
}
timed() { # timed NAME ARGUMENTS...: runs a command of Decklog
  /usr/bin/time --output time --format "$1: %e s, %U + %S s of CPU, at most %M KiB" "$decklog" "${@:2}" >"$1.log" 2>&1 ||
    { cat "$1.log" >&2; exit 1; }
  cat time
}

echo "SHA-256 of the measured Decklog binary: $(sha256sum <"$server" | cut -c1-8)"
for part in "${@:3}"; do
  echo "== $part"
  # shellcheck source=/dev/null
  . "$root/benches/large_store/parts/$part.sh"
done
