#!/usr/bin/env bash
# Prints an `sh` block of the manual, so that a test can run it.
#
#   tests/manual/block.sh PAGE HEADING NUMBER      the blocks below each heading have the numbers from 1
set -euo pipefail
awk -v heading="## $2" -v wanted="$3" '
  /^## / { in_section = $0 == heading }
  /^```/ { in_block = in_section && $0 == "```sh" && ++number == wanted; next }
  in_block { print; found = 1 }
  END { exit !found }
' "$(dirname "$0")/../../docs/$1" || { echo "block.sh: $1 has no block $3 below '$2'" >&2; exit 1; }
