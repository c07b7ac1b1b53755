#!/usr/bin/env bash
# Fetches the programs for tests/clients/console.sh and tests/deploy/monitoring.sh, unless they are there.
#
#   tests/clients/console/install.sh DIR
#
# Chromium, its driver, jq and ip are installed as Debian packages, which needs root or sudo. The rest goes into DIR: Prometheus
# from Debian, selenium from PyPI, and TypeScript and Biome from conda-forge if micromamba exists.
set -euo pipefail
mkdir -p "${1:?usage: tests/clients/console/install.sh DIR}/bin"
dir=$(cd "$1" && pwd)
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
as_root=()
[[ $(id -u) == 0 ]] || as_root=(sudo)

has_packages() { hash chromedriver ip jq 2>/dev/null; }
if ! has_packages || [[ ! -x $dir/bin/promtool ]]; then
  "${as_root[@]}" apt-get update -qq
fi
if ! has_packages; then
  "${as_root[@]}" apt-get install -qq --yes --no-install-recommends chromium chromium-driver iproute2 jq openssl >/dev/null
fi
if [[ ! -x $dir/bin/promtool ]]; then
  # An installation would start Prometheus as a service. From Debian 13 on, promtool has its own package.
  for program in prometheus promtool; do
    if [[ ! -x $work/unpacked/usr/bin/$program ]]; then
      (cd "$work" && apt-get -qq -o "APT::Sandbox::User=$(id -un)" download "$program" && dpkg -x "$program"_*.deb unpacked)
    fi
    install "$work/unpacked/usr/bin/$program" "$dir/bin/"
  done
fi
if ! "$dir/selenium/bin/python" -c 'import selenium' 2>/dev/null; then
  python3 -m venv "$dir/selenium"
  "$dir/selenium/bin/pip" install --quiet selenium==4.51.0
fi
if [[ ! -x $dir/web/bin/biome ]] && command -v micromamba >/dev/null; then
  micromamba create --yes --quiet --root-prefix "$work/root" --prefix "$dir/web" --channel conda-forge \
    typescript=5.9 biome=2.4.10
fi
