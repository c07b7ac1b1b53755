#!/usr/bin/env bash
# Runs the tutorial in one shell and an empty folder. recipes/pages.sh reads its commands, and checks the output.
#
#   tests/manual/tutorial.sh BINARY      needs ip, python3 with venv, and root or user namespaces
#
# The commands run in namespaces, so the page's ports are free and its servers end with the script. There is no network
# in them, so the client library is fetched first.
set -euo pipefail
# shellcheck source=tests/support/members.sh
. "$(dirname "$0")/../support/members.sh"
# shellcheck source=tests/manual/recipes/pages.sh
. "$root/tests/manual/recipes/pages.sh"
total_seconds=600

if [[ ${1:-} != inside ]]; then
  binary=$(realpath "${1:?usage: tests/manual/tutorial.sh BINARY}")
  namespaces=(unshare --net --pid --fork --mount-proc --kill-child)
  [[ $(id -u) == 0 ]] || namespaces+=(--map-root-user)
  "${namespaces[@]}" true 2>/dev/null || skip "the tutorial: it requires root or user namespaces"
  "$root/tests/support/fetch.sh" wheels
  use_work_directory
  mkdir "$work/bin" "$work/folder"
  ln -s "$binary" "$work/bin/decklog"
  # The reader has neither proxies nor variables of etcd.
  env -i --chdir "$work/folder" HOME="$HOME" PATH="$work/bin:$PATH" PIP_NO_INDEX=1 PIP_FIND_LINKS="$DECKLOG_PEERS/wheels" \
    timeout --foreground --verbose --signal KILL "$total_seconds" "${namespaces[@]}" "$root/tests/manual/tutorial.sh" inside
  exit
fi

# A script is faster than a reader: it meets starts, elections, and events that are still on their way.
may_repeat() {
  [[ $1 == 'cat events' || $1 == 'decklog backup '* ]] || [[ $status != 0 && ($1 == *'endpoint health' || -v ETCDCTL_ENDPOINTS) ]]
}

# A killed server keeps its ports and its lock until its last flush has ended.
kill() { # kill [-SIGNAL] PID...
  local id
  builtin kill "$@" || return
  for id; do
    while [[ -e /proc/$id ]]; do sleep 0.05; done
  done
}

execute() {
  local status=0
  # Jobs in the background keep their output open, so each command has its own file.
  eval "$2" >"../output.$count" 2>&1 </dev/null || status=$?
  # Otherwise bash would report a killed job in the output of a later command.
  disown -a
  output=$(<"../output.$count")
  return "$status"
}

show_logs() { tail --verbose --lines 6 ./*.log; }

ip link set lo up
mkdir ../tutorial
cd ../tutorial
run_blocks "$(<"$root/docs/tutorial.md")"
report 'the tutorial'
