#!/usr/bin/env bash
# Takes the place of `scp [-r] FILE... HOST:FOLDER` on the operator's machine, because the hosts run no SSH server.
set -euo pipefail
target=${*: -1}
cp "${@:1:$#-1}" "/mnt/hosts/${target%%:*}/${target#*:}"
