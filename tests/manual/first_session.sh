#!/usr/bin/env bash
# Runs the first session of the README: installs Decklog into a temporary folder, starts it, and runs every command of
# the console block. Their PATH has no program of etcd. recipes/pages.sh checks the output.
# Unlike the tutorial, this needs no namespaces, so it also runs in the container that builds a release.
# With an argument, it installs that binary instead of building one.
set -euo pipefail
root=$(cd "$(dirname "$0")/../.." && pwd)
# shellcheck source=tests/manual/recipes/pages.sh
. "$root/tests/manual/recipes/pages.sh"
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
programs=$folder/.cargo/bin
if [[ $# == 0 ]]; then
  cargo install --quiet --locked --path "$root" --root "$folder/.cargo"
else
  mkdir -p "$programs" && install "$1" "$programs/decklog"
fi
ln -s "$(command -v ln)" "$programs"

cd "$folder"
"$programs/decklog" >log 2>&1 &
server=$!
trap 'kill "$server" 2>/dev/null || true; rm -rf "$folder"' EXIT

execute() { output=$(env -i HOME="$folder" PATH="$programs" "$BASH" --norc -c "$2" 2>&1 </dev/null); }
may_repeat() { [[ $1 == *'<log'* ]] && kill -0 "$server"; }
show_logs() { cat log; }

run '' 'echo "$(<log)"' '...ready to serve client requests...'
run_blocks "$(<"$root/README.md")"
kill "$server"
wait "$server"
report 'the first session of the README'
