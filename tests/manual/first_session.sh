#!/usr/bin/env bash
# Runs the first session of the README: installs Decklog into a temporary folder, starts it, and runs every command of
# the console blocks. Their PATH has no program of etcd. recipes/pages.sh checks the output.
# Unlike the tutorial, this needs no namespaces, so it also runs in the container that builds a release.
# With an argument, it installs that binary instead of building one.
set -euo pipefail
# shellcheck source=tests/support/members.sh
. "$(dirname "$0")/../support/members.sh"
# shellcheck source=tests/manual/recipes/pages.sh
. "$root/tests/manual/recipes/pages.sh"
use_work_directory
programs=$work/.cargo/bin
if [[ $# == 0 ]]; then
  cargo install --quiet --locked --path "$root" --root "$work/.cargo"
else
  mkdir -p "$programs" && install "$1" "$programs/decklog"
fi

cd "$work"
start server "$programs/decklog"

execute() { output=$(env -i HOME="$work" PATH="$programs" "$BASH" --norc -c "$2" 2>&1 </dev/null); }
may_repeat() { [[ $1 == *.log* || $1 == *'backup changes'* ]] && kill -0 "${pids[server]}"; }

run '' 'echo "$(<server.log)"' '...ready to serve client requests...'
follower=$(grep '^mkdir backup && decklog backup follow' "$root/README.md")
start follower env PATH="$programs:$PATH" "$BASH" --norc -c "${follower/&& /\&\& exec }"
run '' 'echo "$(<follower.log)"' '...wrote a full backup...'
run_blocks "$(<"$root/README.md")"
stop_cleanly follower server
report 'the first session of the README'
