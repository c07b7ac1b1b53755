#!/usr/bin/env bash
# Measures `decklog backup follow`, and what it costs one etcd member. Prints a Markdown table, and each row on standard
# error as soon as it is known. Needs Linux, curl with HTTP/2, and 20 GB in $TMPDIR on a disk.
#
#   benches/follow.sh BINARY [--etcd DIR] [--scale FRACTION] [CASE...]      by default all cases; `--help` lists them
#
# It fails if a target is missed, a case was not staged, or the backup does not pass `decklog backup verify`.
set -euo pipefail
root=$(cd "$(dirname "$0")/.." && pwd)
# These variables would configure the server and its clients.
unset "${!ETCD_@}" "${!ETCDCTL_@}"
export PYTHONPATH=$root/benches:$root/tests/support PYTHONDONTWRITEBYTECODE=1
exec python3 -m follow "$@"
