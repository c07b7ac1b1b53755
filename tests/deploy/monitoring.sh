#!/usr/bin/env bash
# Checks deploy/alerts.yaml with promtool. Then a real Prometheus scrapes three members, and runs each query of the
# rules and of deploy/dashboard.json.
#
#   tests/deploy/monitoring.sh BINARY
#
# The programs come into $DECKLOG_PEERS, or else target/peers.
set -euo pipefail
DECKLOG=$(realpath "${1:?usage: tests/deploy/monitoring.sh BINARY}")
cd "$(dirname "$0")"
export DECKLOG DECKLOG_PEERS=${DECKLOG_PEERS:-$PWD/../target/peers} PYTHONDONTWRITEBYTECODE=1
console/install.sh "$DECKLOG_PEERS"

"$DECKLOG_PEERS/bin/promtool" check rules ../deploy/alerts.yaml
"$DECKLOG_PEERS/bin/promtool" test rules monitoring/alerts.yaml
exec python3 -m unittest discover --verbose -s monitoring -t .
