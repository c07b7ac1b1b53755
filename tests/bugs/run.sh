#!/usr/bin/env bash
# Puts known bugs back, one at a time, and checks that the tests find them.
#
#   tests/bugs/run.sh [NUMBER...]          all, or these
#   tests/bugs/run.sh --shard 2/3          every third, beginning with the second
#   tests/bugs/run.sh --list [NUMBER...]   only prints the table
#
# Each patch begins with a header:
#   bug     the wrong behaviour
#   known   the project or issue where it was found first
#   test    the arguments of `cargo test`, which must select unit tests with --lib
#   env     the first seed and the scale, by default 1. Every change of a simulation changes what its seeds do, so
#           allow about three times as many seeds as the table reports.
#
# All patches are applied together to a copy of HEAD in target/bugs, which is built once. DECKLOG_BUG enables one of
# them by its number. The test of a bug must fail with it, and pass without it.
set -euo pipefail
cd "$(dirname "$0")/../.."
root=$PWD tree=$PWD/target/bugs/tree logs=$PWD/target/bugs/logs
export CARGO_TARGET_DIR=${CARGO_TARGET_DIR:-$root/target} RUST_BACKTRACE=0
unset DECKLOG_BUG DECKLOG_SEED
# This build shares the dependencies of the clone's own builds. It is optimized, because some bugs take a thousand seeds.
# No other build has this profile, so it overwrites none.
cargo_test=(cargo test --quiet --config .cargo/optimized.toml --config profile.dev.package.decklog.strip=true)

die() { echo "run.sh: $*" >&2; exit 2; }
field() { sed -n "/^$2: /{s///p;q}" "$1"; }

row() { # row PATCH RESULT
  local name=${1##*/}
  printf '| %s: %s | %s | `%s` | %s |\n' "${name%%-*}" "$(field "$1" bug)" "$(field "$1" known)" "$(field "$1" test)" "$2"
}

passes() { # passes LOG TEST VARIABLES
  # shellcheck disable=SC2086 # TEST and VARIABLES are lists of words
  (cd "$tree" && env DECKLOG_SCALE=1 $3 nice timeout 1800 "${cargo_test[@]}" $2) >"$logs/$1.log" 2>&1
}
panics() { ! passes "$@" && grep -q 'panicked at\|signal: 6' "$logs/$1.log"; }

try() { # try PATCH: prints its row, and fails unless the test has found the bug
  local name test variables bug replay seeds='' began=$SECONDS
  name=$(basename "$1" .patch) test=$(field "$1" test) variables=$(field "$1" env)
  bug=DECKLOG_BUG=$((10#${name%%-*}))
  panics "$name" "$test" "$variables $bug" || { row "$1" "**not found**, see $logs/$name.log"; return 1; }
  # If one seed shows the bug, only that seed needs to pass without it.
  replay=$(grep -o 'DECKLOG_SEED=[0-9]* DECKLOG_SCALE=0$' "$logs/$name.log" | tail -n 1)
  if [[ -n $replay ]] && panics "$name.replay" "$test" "$replay $bug"; then
    variables=$replay seeds="seed ${replay//[^0-9 ]/}"
    seeds="${seeds% *}, "
  fi
  passes "$name.without" "$test" "$variables" || { row "$1" "**fails without the bug**, see $logs/$name.without.log"; return 1; }
  row "$1" "$seeds$((SECONDS - began)) s"
}

mode=run shard=1/1 patches=()
case ${1:-} in
  --list) mode=list; shift ;;
  --shard) shard=${2:-}; shift $(($# < 2 ? $# : 2)) ;;
esac
[[ $shard =~ ^[1-9][0-9]*/[1-9][0-9]*$ ]] && ((${shard%/*} <= ${shard#*/})) || die "'$shard' is no shard: write it as 2/3"
all=(tests/bugs/[0-9]*-*.patch)
# The first patch adds the switch, and has no test.
# shellcheck disable=SC2046 # numbers
(($#)) || set -- $(seq -f %02g "${shard%/*}" "${shard#*/}" $((${#all[@]} - 1)))
for number; do
  patches+=(tests/bugs/"$number"-*.patch)
  [[ -f ${patches[-1]} && $number != 00 ]] || die "bug $number does not exist: use two digits, from 01"
done

if [[ $mode == run ]]; then
  mkdir -p "$logs"
  git worktree prune
  [[ -e $tree/.git ]] || git worktree add --quiet --detach --force "$tree" HEAD
  # Only files whose patched content has changed are written, so another run or shard reuses the build.
  patched=$(export GIT_INDEX_FILE=$tree.index && git read-tree HEAD && git apply --cached tests/bugs/*.patch && git write-tree)
  git -C "$tree" read-tree --reset -u "$patched"
  (cd "$tree" && "${cargo_test[@]}" --lib --no-run)
fi

missed=0
printf '| bug | known from | test | found |\n| --- | --- | --- | --- |\n'
for patch in "${patches[@]}"; do
  if [[ $mode == list ]]; then row "$patch" "not tried"; else try "$patch" || missed=$((missed + 1)); fi
done
[[ $mode == list ]] || printf '\n%d of %d found\n' $((${#patches[@]} - missed)) "${#patches[@]}"
((missed == 0))
