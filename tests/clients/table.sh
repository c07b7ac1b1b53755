#!/usr/bin/env bash
# Shows how real clients fare when disks of a cluster of three are full, slow or hanging. Each fault hits a cluster of etcd
# and one of Decklog at the same time. Prints the table, and fails if a cell is worse than etcd's, as table/verdict.py defines.
#
#   tests/clients/table.sh BINARY [NAME...]      names of faults and clients, by default all; `BINARY --help` lists them
#
# The whole table takes about ten minutes. Needs root. The programs come into $DECKLOG_PEERS, or else target/peers.
# The logs of members and clients stay in target/table.
set -euo pipefail
binary=$(realpath --canonicalize-existing "${1:?usage: tests/clients/table.sh BINARY [NAME...]}")
root=$(cd "$(dirname "$0")/../.." && pwd)
DECKLOG_PEERS=$(realpath --canonicalize-missing "${DECKLOG_PEERS:-$root/target/peers}")
export DECKLOG_PEERS PYTHONDONTWRITEBYTECODE=1
[[ $(id -u) == 0 ]] || { echo "SKIPPED the table of clients and faults: root is required"; exit 0; }
"$root/tests/peers.sh" "$DECKLOG_PEERS" >/dev/null
cd "$root/tests"
exec python3 -m table --logs "$root/target/table" "$binary" "${@:2}"
