#!/usr/bin/env bash
# Takes the place of `scp [-r] [HOST:]FILE... [HOST:]FOLDER` on the operator's machine, because the hosts run no SSH server.
set -euo pipefail
arguments=()
for argument; do
  [[ $argument != *:* ]] || argument=/mnt/hosts/${argument/://}
  arguments+=("$argument")
done
cp "${arguments[@]}"
