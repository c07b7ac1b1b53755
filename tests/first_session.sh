#!/usr/bin/env bash
# Runs the first session of the README: installs Decklog into a temporary folder, starts it, and runs every command of
# the console block. Their PATH has no program of etcd. The output must match the README, except for times.
# With an argument, it installs that binary instead of building one.
set -euo pipefail
root=$(cd "$(dirname "$0")/.." && pwd)
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
programs=$folder/.cargo/bin
if [[ $# == 0 ]]; then
  cargo install --quiet --locked --path "$root" --root "$folder/.cargo"
else
  install -D "$1" "$programs/decklog"
fi
ln -s "$(command -v ln)" "$programs"

cd "$folder"
"$programs/decklog" >log 2>&1 &
server=$!
trap 'kill "$server" 2>/dev/null || true; rm -rf "$folder"' EXIT
for _ in $(seq 300); do
  grep -q "ready to serve client requests" log && break
  kill -0 "$server" 2>/dev/null || break
  sleep 0.1
done
grep -q "ready to serve client requests" log || { echo "first_session: the server does not start:" >&2; cat log >&2; exit 1; }

# Compares the README with the real output.
sed -n '/^```console$/,/^```$/p' "$root/README.md" | sed '1d;$d' >expected
grep -q '^\$ ' expected || { echo "first_session: the README has no command in a console block" >&2; exit 1; }
sed -n 's/^\$ //p' expected | while IFS= read -r command; do
  printf '$ %s\n' "$command"
  env -i HOME="$folder" PATH="$programs" "$BASH" --norc -c "$command" 2>&1 </dev/null || echo "exit code $?"
done >actual
times='s/took = [0-9.]*[a-zµ]*s/took = T/'
diff <(sed "$times" expected) <(sed "$times" actual) || { echo "first_session: the output differs from the README" >&2; exit 1; }

kill "$server"
wait "$server"
echo "the first session of the README: $(grep -c '^\$' expected) commands with the expected output"
