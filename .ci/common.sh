# shellcheck shell=bash
# What `.ci/run` and `.ci/nightly` share. Each of them has a function `part_NAME` for each of its parts.

work=$(mktemp -d)
chmod 0755 "$work"
declare -A job_ids
trap 'kill "${job_ids[@]}" 2>/dev/null || true; rm -rf "$work"' EXIT

# The cache outlives the clone. It only saves time, and can be deleted whenever no check runs.
cache=${XDG_CACHE_HOME:-$HOME/.cache}/decklog
export DECKLOG_PEERS=${DECKLOG_PEERS:-$cache/peers} DECKLOG_REQUIRE_PEERS=1
bin=$DECKLOG_PEERS/bin
# A fresh clone keeps its build in the cache. Nobody edits it, so it needs neither incremental builds nor debug info.
[[ -z ${CI:-} ]] || export CARGO_TARGET_DIR=${CARGO_TARGET_DIR:-$cache/target} CARGO_INCREMENTAL=0 CARGO_PROFILE_DEV_DEBUG=false
# With the level of .cargo/optimized.toml, one build of the dependencies serves both the tests and the optimized binary.
[[ -z ${CI:-} ]] || export CARGO_PROFILE_DEV_OPT_LEVEL=1

[[ ! -d ../shared/released ]] || : "${DECKLOG_RELEASED:=$PWD/../shared/released}"
export DECKLOG_RELEASED=${DECKLOG_RELEASED:-$DECKLOG_PEERS/released}

die() { echo "$0: $*" >&2; exit 1; }

timed() { # timed NAME COMMAND...
  local TIMEFORMAT="== $1 took %0R s (CPU: %0U s user, %0S s system)"
  printf '\n== %s (after %d s)\n' "$1" "$SECONDS"
  # The subshell keeps the CPU time of background jobs out of the result.
  (time "${@:2}" 2>&3 3>&-) 3>&2 2>"$work/$1.time"
  tee --append "$work/times" <"$work/$1.time"
}
run() { timed "$1" "part_$1"; } # run PART

# Cargo compares the times of files, so it would take another clone's newer build in the cache for one of this clone.
distrust_builds_of_other_clones() {
  [[ -n ${CI:-} && $(cat "$CARGO_TARGET_DIR/clone" 2>/dev/null) != "$PWD" ]] || return 0
  find build.rs proto src tests benches -type f -exec touch {} +
  mkdir -p "$CARGO_TARGET_DIR"
  echo "$PWD" >"$CARGO_TARGET_DIR/clone"
}

# Tests and scripts print SKIPPED if the machine lacks something. Here that is a failure.
run_completely() { # run_completely PART...
  local part
  for part; do
    declare -F "part_$part" >/dev/null && continue
    echo "$0: there is no part '$part': use $(compgen -A function part_ | sed 's/^part_//' | xargs)" >&2
    exit 2
  done
  distrust_builds_of_other_clones
  for part; do
    run "$part" 2>&1 | tee "$work/output"
    if grep --text SKIPPED "$work/output" >&2; then die "the part '$part' could not run completely"; fi
  done
}

# The output of a job is shown when it has ended.
begin() { # begin NAME COMMAND...
  "${@:2}" >"$work/$1.log" 2>&1 &
  job_ids[$1]=$!
}
finish() { # finish NAME
  local status=0
  wait "${job_ids[$1]}" || status=$?
  unset "job_ids[$1]"
  cat "$work/$1.log"
  return "$status"
}

fetch() { tests/support/fetch.sh "$@"; }

# The guard's baseline depends on how the compiler divides the library, so the environment must not change that.
optimized() { env -u CARGO_INCREMENTAL cargo --config .cargo/optimized.toml "$@"; }

# Servers run an optimized binary. It is a copy, because each build replaces the one in the target directory.
decklog=$work/decklog
need_program() {
  [[ ! -e $decklog ]] || return 0
  optimized build
  cp "${CARGO_TARGET_DIR:-target}/debug/decklog" "$decklog"
}

link_static() { env -u CARGO_INCREMENTAL deploy/static.sh --config .cargo/optimized.toml "$@"; }

# The same code, linked as in archives and images.
static_decklog=$work/static/decklog
need_static_program() {
  local program
  [[ ! -e $static_decklog ]] || return 0
  need_program
  program=$(link_static --bin decklog)
  install -D "$program" "$static_decklog"
}

# Runs system tests by the schedule in .config/nextest.toml. nextest hides the output of passed tests, so their skips
# come from a file.
system_tests() { # system_tests NEXTEST_ARGUMENT...
  local status=0
  fetch nextest
  : >"$work/skipped-tests"
  DECKLOG_SKIPS=$work/skipped-tests "$bin/cargo-nextest" nextest run --test system "$@" || status=$?
  cat "$work/skipped-tests"
  return "$status"
}
