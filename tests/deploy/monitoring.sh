#!/usr/bin/env bash
# Checks deploy/alerts.yaml with promtool. Then a real Prometheus scrapes three members, and runs each query of the
# rules and of deploy/dashboard.json.
#
#   tests/deploy/monitoring.sh BINARY
set -euo pipefail
# shellcheck source=tests/support/members.sh
. "$(dirname "$0")/../support/members.sh"
DECKLOG_PROGRAM=$(realpath "${1:?usage: tests/deploy/monitoring.sh BINARY}")
export DECKLOG_PROGRAM PYTHONPATH=$root/tests/support PYTHONDONTWRITEBYTECODE=1
"$root/tests/support/fetch.sh" prometheus
cd "$root/tests/deploy"

"$DECKLOG_PEERS/bin/promtool" check rules "$root/deploy/alerts.yaml"
"$DECKLOG_PEERS/bin/promtool" test rules monitoring/alerts.yaml
exec python3 -m unittest discover --verbose -s monitoring -t .
