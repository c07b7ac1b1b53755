#!/usr/bin/env bash
# Checks the types and the style of the console's files. Then it tests the console in Chromium, with real servers.
#
#   tests/clients/console.sh BINARY [-k PATTERN]
#
# DECKLOG_CONSOLE_KEYS sets the size of the large store.
set -euo pipefail
# shellcheck source=tests/support/members.sh
. "$(dirname "$0")/../support/members.sh"
DECKLOG_PROGRAM=$(realpath "${1:?usage: tests/clients/console.sh BINARY [-k PATTERN]}")
export DECKLOG_PROGRAM PYTHONPATH=$root/tests/support PYTHONDONTWRITEBYTECODE=1
"$root/tests/support/fetch.sh" console kubernetes
cd "$root/tests/clients"

web=$DECKLOG_PEERS/web
if [[ -x $web/bin/biome ]]; then
  "$web/bin/node" "$web/lib/node_modules/typescript/bin/tsc" --project "$root/src/api/ui"
  (cd "$root/src/api/ui" && "$web/bin/biome" ci --error-on-warnings --colors=off .)
else
  echo "SKIPPED types and style of the console: micromamba is missing"
fi

# Chromium aborts its requests whenever a network interface appears, even those to loopback. Each start of a container
# adds one, so the tests get their own network if this user may make one.
own_network=()
if unshare --net true 2>/dev/null; then
  own_network=(unshare --net sh -c 'ip link set lo up && exec "$@"' sh)
fi
exec "${own_network[@]}" "$DECKLOG_PEERS/selenium/bin/python" -m unittest discover --verbose -s console -t . "${@:2}"
