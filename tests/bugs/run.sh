#!/usr/bin/env bash
# Puts known bugs back, one at a time, and checks that the tests find them.
#
#   tests/bugs/run.sh [NUMBER...]          all, or these
#   tests/bugs/run.sh --list [NUMBER...]   only prints the table
#
# Each patch begins with a header:
#   bug     the wrong behaviour
#   known   the project or issue where it was found first
#   test    the arguments of `cargo test`
#   env     the first seed and the number of seeds. Every change of a simulation changes what its seeds do, so take
#           about three times as many as the table reports.
#
# All patches are applied together to a copy of HEAD in target/bugs, which is built once. DECKLOG_BUG enables one of
# them by its number. Without it every test must pass, and with it the test of that bug must fail.
set -uo pipefail
cd "$(dirname "$0")/../.." || exit 1
root=$PWD tree=$PWD/target/bugs/tree logs=$PWD/target/bugs/logs
# A separate profile: the build shares the dependencies of the main folder, but never overwrites its results.
# It is optimized, because some bugs take a thousand seeds.
own=(--config .cargo/optimized.toml --config profile.dev.package.decklog.debug=false)

field() { sed -n "s/^$2: //p" "$1" | head -1; }

# row PATCH FOUND: prints a line of the table.
row() {
  local name
  name=$(basename "$1")
  printf '| %s: %s | %s | `%s` | %s |\n' "${name%%-*}" "$(field "$1" bug)" "$(field "$1" known)" "$(field "$1" test)" "$2"
}

# run LOG TEST ENV [BUG]: runs a test. TEST has cargo's arguments and ENV the variables, separated by spaces.
run() {
  local -a arguments variables
  read -ra arguments <<<"$2"
  read -ra variables <<<"$3"
  (cd "$tree" && env -u DECKLOG_BUG "${variables[@]}" ${4:+DECKLOG_BUG=$4} RUST_BACKTRACE=0 CARGO_TARGET_DIR="$root/target" \
    nice timeout 1800 cargo test --quiet "${own[@]}" "${arguments[@]}") >"$1" 2>&1
}

# seeds LOG ENV: prints the number of seeds from the first one to the last one in the log.
seeds() {
  local first last
  first=$(sed -n 's/.*DECKLOG_[A-Z]*_SEED=\([0-9]*\).*/\1/p' <<<"$2")
  last=$(grep -o 'DECKLOG_[A-Z]*_SEED=[0-9]*' "$1" | tail -1 | sed 's/.*=//')
  [ -n "$first" ] && [ -n "$last" ] && printf '%d seeds, ' $((last - first + 1))
}

list=
if [ "${1:-}" = --list ]; then list=1; shift; fi
patches=()
if [ $# -eq 0 ]; then patches=(tests/bugs/[0-9]*-*.patch); fi
for number in "$@"; do
  found=(tests/bugs/"$number"-*.patch)
  [ -f "${found[0]}" ] || { echo "bug $number does not exist: use two digits"; exit 2; }
  patches+=("${found[0]}")
done

if [ -z "$list" ]; then
  mkdir -p "$logs"
  git worktree prune
  [ -e "$tree/.git" ] || git worktree add --quiet --detach --force "$tree" HEAD || exit 1
  git -C "$tree" checkout --quiet --force --detach "$(git rev-parse HEAD)" || exit 1
  git -C "$tree" apply "$root"/tests/bugs/*.patch || exit 1
fi

missed=0 count=0
declare -A sound
printf '| bug | known from | test | found after |\n| --- | --- | --- | --- |\n'
for patch in "${patches[@]}"; do
  name=$(basename "$patch" .patch) test=$(field "$patch" test) env=$(field "$patch" env)
  [ -n "$test" ] || continue # 00-switch.patch has no test
  if [ -n "$list" ]; then
    row "$patch" "not tried"
    continue
  fi
  if [ -z "${sound[$test $env]:-}" ]; then
    if ! run "$logs/sound.log" "$test" "$env"; then
      echo "the test fails without a bug: $env cargo test $test, see $logs/sound.log"
      exit 1
    fi
    sound[$test $env]=1
  fi
  count=$((count + 1)) begun=$SECONDS
  run "$logs/$name.log" "$test" "$env" "$((10#${name%%-*}))"
  code=$?
  if [ $code -ne 0 ] && grep -q 'panicked at\|signal: 6' "$logs/$name.log"; then
    row "$patch" "$(seeds "$logs/$name.log" "$env")$((SECONDS - begun)) s"
  else
    row "$patch" "**not found**, see $logs/$name.log"
    missed=$((missed + 1))
  fi
done
[ -z "$list" ] || exit 0
printf '\n%d of %d found\n' $((count - missed)) "$count"
[ $missed -eq 0 ]
