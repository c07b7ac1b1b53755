#!/usr/bin/env bash
# Shows how real clients fare when disks of a cluster of three are full, slow or hanging. Each fault hits a cluster of etcd
# and one of Decklog at the same time. Prints the table, and fails if a cell is worse than etcd's, as table/verdict.py defines.
#
#   tests/clients/table.sh BINARY [NAME...]      names of faults and clients, by default all; `BINARY --help` lists them
#
# The whole table takes about ten minutes. Needs root. The logs of members and clients stay in target/table.
set -euo pipefail
# shellcheck source=tests/support/members.sh
. "$(dirname "$0")/../support/members.sh"
binary=$(realpath --canonicalize-existing "${1:?usage: tests/clients/table.sh BINARY [NAME...]}")
[[ $(id -u) == 0 ]] || skip "the table of clients and faults: root is required"
export PYTHONPATH=$root/tests/clients:$root/tests/support PYTHONDONTWRITEBYTECODE=1
exec python3 -m table --logs "$root/target/table" "$binary" "${@:2}"
