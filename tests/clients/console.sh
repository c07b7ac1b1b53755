#!/usr/bin/env bash
# Checks the types and the style of the console's files. Then it tests the console in Chromium, with real servers.
#
#   tests/clients/console.sh BINARY [-k PATTERN]
#
# The programs come into $DECKLOG_PEERS, or else target/peers. The test with kube-apiserver needs tests/kubernetes.sh.
# DECKLOG_CONSOLE_KEYS sets the size of the large store.
set -euo pipefail
DECKLOG=$(realpath "${1:?usage: tests/clients/console.sh BINARY [-k PATTERN]}")
cd "$(dirname "$0")"
export DECKLOG DECKLOG_PEERS=${DECKLOG_PEERS:-$PWD/../target/peers} PYTHONDONTWRITEBYTECODE=1
./peers.sh "$DECKLOG_PEERS" >/dev/null
console/install.sh "$DECKLOG_PEERS"

web=$DECKLOG_PEERS/web
if [[ -x $web/bin/biome ]]; then
  "$web/bin/node" "$web/lib/node_modules/typescript/bin/tsc" --project ../src/api/ui
  (cd ../src/api/ui && "$web/bin/biome" ci --error-on-warnings --colors=off .)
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
