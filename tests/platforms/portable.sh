#!/usr/bin/env bash
# Tests the code for other systems than Linux (src/base/system.rs) on Linux, in the surroundings of portable/launch.c.
#
#   tests/platforms/portable.sh [STEP...]     tests, tutorial, flushes, habits, kills, cuts; needs root
set -euo pipefail
# shellcheck source=tests/support/members.sh
. "$(dirname "$0")/../support/members.sh"
cd "$root"
export DECKLOG_SCALE=${DECKLOG_SCALE:-1}

portable_cargo() { RUSTC_WORKSPACE_WRAPPER=$PWD/tests/platforms/portable/rustc.sh cargo "$@"; }

step_tests() { portable_cargo --config "target.'cfg(unix)'.runner = '$work/launch'" test --lib --tests; }

step_tutorial() { tests/manual/first_session.sh "$work/decklog"; tests/manual/tutorial.sh "$work/decklog"; }

system_tests() { DECKLOG_PROGRAM=$1 cargo test --test system -- --show-output "${@:2}"; }

step_kills() { system_tests "$work/decklog" killed_server_keeps member_killed_under_load; }

# Nothing is promised for the store after a power cut, so this step only reports.
step_cuts() {
  DECKLOG_PORTABLE_PROGRAM=1 system_tests "$work/with-proc" power_cuts_lose_no || echo "the test of power cuts has failed: see above"
}

serve() { # serve COMMAND...: starts a server with the flags of envtest
  client_url[server]=http://127.0.0.1:2379
  rm -f "$work/server.log"
  start server "$@" --data-dir "$work/data" --listen-peer-urls http://localhost:0 --{listen,advertise}-client-urls="${client_url[server]}"
  await_member server
}

# Prints the flushes during 300 puts, one after the other, if each flush takes 18 ms.
count_flushes() { # count_flushes PROGRAM [FLAG...]
  local before calls=fsync,fdatasync
  rm -rf "$work/data"
  serve strace -D -f -qq --seccomp-bpf -o "$work/calls" -e trace=$calls -e inject=$calls:delay_enter=18000 "$@"
  before=$(grep -c 'sync(' "$work/calls")
  curl --silent --fail --data '{"key": "YQ==", "value": "Yg=="}' '127.0.0.1:2379/v3/kv/put?[1-300]' >/dev/null
  echo $(($(grep -c 'sync(' "$work/calls") - before))
  [[ $("$work/linux" ctl get a -w fields) == *'"Version" : 300'* ]] || die "some puts have failed"
  stop_cleanly server
}

# envtest passes the flag if a line of the help begins with it.
step_flushes() {
  local skipped default listed='^\s*--unsafe-no-fsync\b'
  grep -qE "$listed" <("$work/decklog" --help) || die "the help lacks --unsafe-no-fsync"
  skipped=$(count_flushes "$work/decklog" --unsafe-no-fsync=true)
  default=$(count_flushes "$work/decklog")
  echo "flushes for 300 puts: $skipped with the flag, and $default without it"
  ((skipped < 60 && default >= 300)) || die "expected fewer than 60, and at least 300"
}

step_habits() {
  local copy status=0
  rm -rf "$work/data"
  serve "$work/decklog" --unsafe-no-fsync --backup-to "$work/backup"
  [[ $(grep -c 'only for development' "$work/server.log") == 1 ]] || die "the start must say once that it is for development"
  ! grep -E '^(process|os_fd)_' <(curl --silent 127.0.0.1:2379/metrics) || die "these metrics have no source"
  "$work/decklog" ctl put a b >/dev/null
  crash server

  # The Finder leaves this file in the folders that it shows. The directory also moves between the systems.
  for copy in linux decklog; do
    find "$work/data" -type d -exec cp README.md {}/.DS_Store \;
    serve "$work/$copy"
    [[ $("$work/decklog" ctl get a) == $'a\nb' ]] || die "$copy has lost the key"
    "$work/decklog" ctl snapshot save "$work/snapshot" >/dev/null 2>&1
    stop_cleanly server
  done

  # `nohup` keeps a hangup from ending a tool. Without it, the tool removes its copy, and ends.
  mkdir "$work/tmp"
  copy=("$work/decklog" open "$work/snapshot" -- sh -c 'kill -HUP $PPID && "$0" ctl get a && "$0" ctl get a' "$work/decklog")
  TMPDIR=$work/tmp nohup "${copy[@]}" >"$work/log" 2>&1 || die "a hangup has ended the tool under nohup: $(<"$work/log")"
  TMPDIR=$work/tmp env --default-signal=HUP "${copy[@]}" >"$work/log" 2>&1 || status=$?
  [[ $status == 129 && -z $(ls "$work/tmp") ]] || die "a hangup gave the code $status, or left files"
  echo "the warning, the metrics, a moved directory, the Finder's files and nohup are as expected"
}

if [[ ${1:-} == inside ]]; then
  work=$2
  ip link set lo up
  "step_$3"
  exit
fi

[[ $(id -u) == 0 ]] || skip "the portable code: it requires root"
tests/support/fetch.sh basics etcd strace
use_work_directory
built=${CARGO_TARGET_DIR:-target}/debug/decklog
cargo build
cp "$built" "$work/linux"
portable_cargo build
cp "$built" "$work/portable"
compile() { cc -static -Wall -Wextra -Werror tests/platforms/portable/launch.c -o "$work/$1" "${@:2}"; }
compile launch
compile decklog "-DPROGRAM=\"$work/portable\""
compile with-proc "-DPROGRAM=\"$work/portable\"" -DKEEP_PROC

(($# > 0)) || set -- tests tutorial flushes habits kills cuts
for step; do
  case $step in
    # In their namespaces, etcd's ports are free, and the servers end with the step.
    flushes | habits) unshare --net --pid --fork --mount-proc --kill-child tests/platforms/portable.sh inside "$work" "$step" ;;
    *) "step_$step" ;;
  esac
done
