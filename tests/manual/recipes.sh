#!/usr/bin/env bash
# Runs the recipes of the manual on hosts with systemd, which install the package or the archive.
#
#   tests/manual/recipes.sh BINARY [SCENARIO...]      needs root, and etcd and etcdctl in PATH or $DECKLOG_PEERS
#
# recipes/scenarios.sh stages the accidents, and recipes/pages.sh reads the commands from the pages. The scenarios of
# recipes/packages.sh run only by name. DECKLOG_TRANSCRIPT=1 prints each command with its output.
# The hosts `a$` to `d$` have the addresses 10.0.0.1 to 10.0.0.4, and `$` is the operator's machine. They are in
# namespaces that end with the script. Missing programs are installed as Debian packages.
set -euo pipefail
root=$(cd "$(dirname "$0")/../.." && pwd)
# shellcheck source=tests/manual/recipes/pages.sh
. "$root/tests/manual/recipes/pages.sh"

# A recipe must not stay untested because no scenario names it.
check_that_all_were_followed() {
  local missing
  missing=$(cd "$root/docs" && grep -lE '^ *[a-d]+\$ ' -- *.md |
    xargs awk 'sub(/^##+ /, "") || FNR == 1 { heading = $0 } /^ *```console$/ { print FILENAME ": " heading }' |
    sort -u | comm -23 - <(sort -u "$work/followed"))
  [[ -z $missing ]] || die "no scenario follows these sections: $missing"
}

install_packages() {
  local package missing=()
  # libnss-systemd shows the dynamic user of the unit to other programs, as on a usual host.
  for package in systemd systemd-container libnss-systemd iproute2 procps openssl curl binutils adduser; do
    [[ $(dpkg-query --show --showformat '${db:Status-Status}' "$package" 2>/dev/null) == installed ]] || missing+=("$package")
  done
  ((${#missing[@]} > 0)) || return 0
  apt-get update -qq
  DEBIAN_FRONTEND=noninteractive apt-get install -qq --yes --no-install-recommends "${missing[@]}" >/dev/null
}

# Two releases, whose programs differ by one byte. They have no manual and are not compressed, which saves time.
make_packages() { # make_packages [KIND]
  local arch
  arch=$(dpkg --print-architecture)
  local old=$work/old/decklog-1.0.0-linux-$arch new=$work/new/decklog-1.0.1-linux-$arch
  install -D -m 0644 "$root/deploy/decklog.service" "$old/deploy/decklog.service"
  strip --strip-debug -o "$old/decklog" "$binary"
  mkdir "$work/new"
  cp -r "$old" "$new"
  echo >>"$new/decklog"
  DPKG_DEB_COMPRESSOR_TYPE=none "$root/deploy/packages.sh" "$old" "$@" >/dev/null
  DPKG_DEB_COMPRESSOR_TYPE=none "$root/deploy/packages.sh" "$new" "$@" >/dev/null
  dpkg-query --show --showformat '${Package} ${Version}\n' adduser init-system-helpers passwd "libc6:$arch" "libgcc-s1:$arch" \
    >"$work/base-packages"
}

if [[ ${1:-} != inside ]]; then
  binary=$(realpath "${1:?usage: tests/manual/recipes.sh BINARY [SCENARIO...]}")
  mapfile -t scenarios < <(sed -n 's/^scenario_\(.*\)() {$/\1/p' "$root/tests/manual/recipes/scenarios.sh")
  (($# == 1)) || scenarios=("${@:2}")
  namespaces=(unshare --mount --net --pid --fork --mount-proc --kill-child)
  if ! "${namespaces[@]}" true 2>/dev/null; then
    echo "SKIPPED the recipes of the manual: namespaces require root"
    exit 0
  fi
  install_packages
  work=$(mktemp -d)
  trap 'wait; rm -rf "$work"' EXIT
  PATH=${DECKLOG_PEERS:+$DECKLOG_PEERS:$DECKLOG_PEERS/bin:}$PATH
  install -D "$binary" "$work/bin/decklog"
  install "$root/tests/manual/recipes/scp.sh" "$work/bin/scp"
  install "$(command -v etcd)" "$work/bin" || die "etcd is missing: see tests/peers.sh"
  install "$(command -v etcdctl)" "$work/bin/original-etcdctl" || die "etcdctl is missing: see tests/peers.sh"
  if [[ ${scenarios[*]} == *rpm_* ]]; then make_packages; else make_packages deb; fi
  [[ ${scenarios[*]} != *debian_* ]] || (cd "$work" && apt-get download -qq -o APT::Sandbox::User=root etcd-server)
  # The scenarios often wait, so two share a core. With many more, members starve and miss their time limits.
  printf '%s\n' "${scenarios[@]}" |
    xargs --max-args 1 --max-procs $((2 * $(nproc))) "${namespaces[@]}" "$0" inside "$work" &
  status=0
  wait $! || status=1
  ((status != 0 || $# > 1)) || check_that_all_were_followed
  exit "$status"
fi
work=$2 scenario=$3 hosts_folder=$2/$3
# shellcheck source=tests/manual/recipes/hosts.sh
. "$root/tests/manual/recipes/hosts.sh"
# shellcheck source=tests/manual/recipes/clusters.sh
. "$root/tests/manual/recipes/clusters.sh"
# shellcheck source=tests/manual/recipes/scenarios.sh
. "$root/tests/manual/recipes/scenarios.sh"
# shellcheck source=tests/manual/recipes/packages.sh
. "$root/tests/manual/recipes/packages.sh"

trap stop_hosts EXIT
start_hosts
"scenario_$scenario"
report "the recipes of the manual ($scenario)"
