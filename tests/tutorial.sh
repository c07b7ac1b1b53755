#!/usr/bin/env bash
# Runs every command of docs/tutorial.md in one shell. Each must succeed, and its output must match the page, where `...`
# matches any text.
#
#   tests/tutorial.sh BINARY      needs ip, python3 with venv, and root or user namespaces
#
# The commands run in namespaces, so the page's ports are free and its servers end with the script. There is no network
# in them, so the client library is first fetched into $DECKLOG_PEERS, or else target/peers.
set -euo pipefail
root=$(cd "$(dirname "$0")/.." && pwd)
# shellcheck source=tests/recipes/output.sh
. "$root/tests/recipes/output.sh"
library=etcd3gw==2.8.0
retry_seconds=60 total_seconds=600
die() { echo "tutorial: $*" >&2; exit 1; }

if [[ ${1:-} != inside ]]; then
  binary=$(realpath "${1:?usage: tests/tutorial.sh BINARY}")
  namespaces=(unshare --net --pid --fork --mount-proc --kill-child)
  [[ $(id -u) == 0 ]] || namespaces+=(--map-root-user)
  if ! "${namespaces[@]}" true 2>/dev/null; then
    echo "SKIPPED the tutorial: it requires root or user namespaces"
    exit 0
  fi
  work=$(mktemp -d)
  trap 'rm -rf "$work"' EXIT
  wheels=$(realpath -m "${DECKLOG_PEERS:-$root/target/peers}/wheels/$library-$(python3 --version | tr -d ' ')")
  if [[ ! -e $wheels/complete ]]; then
    python3 -m venv "$work/fetch"
    "$work/fetch/bin/pip" wheel --quiet --disable-pip-version-check --wheel-dir "$wheels" "$library"
    touch "$wheels/complete"
  fi
  mkdir "$work/bin" "$work/folder"
  ln -s "$binary" "$work/bin/decklog"
  # The reader has neither proxies nor variables of etcd.
  env -i --chdir "$work/folder" HOME="$HOME" PATH="$work/bin:$PATH" \
    PIP_NO_INDEX=1 PIP_FIND_LINKS="$wheels" \
    timeout --foreground --verbose --signal KILL "$total_seconds" "${namespaces[@]}" "$root/tests/tutorial.sh" inside
  exit
fi

# A script is faster than a reader: it meets starts, elections, and events that are still on their way.
may_repeat() { # may_repeat COMMAND STATUS
  [[ $1 == 'cat events' ]] || [[ $2 != 0 && ($1 == *'endpoint health' || -v ETCDCTL_ENDPOINTS) ]]
}

# A killed server keeps its ports and its lock until its last flush has ended.
kill() { # kill [-SIGNAL] PID...
  local id
  builtin kill "$@" || return
  for id; do
    while [[ -e /proc/$id ]]; do sleep 0.05; done
  done
}

count=0
carry_out() { # carry_out COMMAND EXPECTED
  local status deadline=$((SECONDS + retry_seconds))
  count=$((count + 1))
  # Jobs in the background keep their output open, so each command has its own file.
  local output=../output.$count
  while :; do
    status=0
    eval "$1" >"$output" 2>&1 </dev/null || status=$?
    # Otherwise bash would report a killed job in the output of a later command.
    disown -a
    if ((status == 0)) && fits "$2" "$(sed '/^{"level":"warn"/d' "$output")"; then return; fi
    if ! may_repeat "$1" "$status" || ((SECONDS > deadline)); then
      die "$(printf '$ %s\n--- expected by the page\n%s\n--- output, with exit code %d\n' "$1" "$2" "$status"
        cat "$output"; tail --verbose --lines 6 ./*.log)"
    fi
    sleep 0.2
  done
}

ip link set lo up
page=$root/docs/tutorial.md
command='' expected=''
while IFS= read -r line; do
  case $line in
    '> '*) command+=$'\n'${line#> } ;;
    '$ '* | '```'*)
      [[ -z $command ]] || carry_out "$command" "${expected%$'\n'}"
      command='' expected=''
      [[ $line == '```'* ]] || command=${line#$ }
      ;;
    *) expected+=$line$'\n' ;;
  esac
done < <(sed -n '/^```console$/,/^```$/p' "$page")
((count > 0 && count == $(grep -c '^\$ ' "$page"))) || die "only $count commands of the page are in console blocks"
echo "the tutorial: $count commands in $SECONDS s, all with the expected output"
