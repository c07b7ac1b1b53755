#!/usr/bin/env bash
# Packs the Helm chart, with the name of its image. Needs helm.
#
#   deploy/chart.sh REPOSITORY FOLDER      writes FOLDER/decklog-VERSION.tgz, which runs the image REPOSITORY:VERSION
set -euo pipefail
[ $# -eq 2 ] || { echo "usage: deploy/chart.sh REPOSITORY FOLDER" >&2; exit 2; }

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cp --recursive --dereference "$(dirname "$0")/chart" "$work"
cp "$(dirname "$0")/../LICENSE" "$work/chart"
sed -i "s|^  repository: .*|  repository: $1|" "$work/chart/values.yaml"
helm package "$work/chart" --destination "$2"
