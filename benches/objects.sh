#!/usr/bin/env bash
# Measures the commands that read Kubernetes objects, and prints a Markdown table. Needs Linux, 3 GB of disk space, and
# `tests/support/fetch.sh basics kubernetes time`.
#
#   benches/objects.sh BINARY [--backups DIR] [--hours HOURS] [--pods PODS]      `--help` explains the options
#
# It fails if a target is missed, or if a command fails or prints the wrong number of changes or objects.
set -euo pipefail
root=$(cd "$(dirname "$0")/.." && pwd)
# These variables would configure the server and its clients.
unset "${!ETCD_@}" "${!ETCDCTL_@}"
export PYTHONPATH=$root/benches:$root/tests/support PYTHONDONTWRITEBYTECODE=1
exec python3 -m objects "$@"
