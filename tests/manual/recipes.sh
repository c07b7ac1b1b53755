#!/usr/bin/env bash
# Runs the recipes of the manual on hosts with systemd, which install the package or the archive.
#
#   tests/manual/recipes.sh BINARY [SCENARIO...]      needs root
#
# In recipes/, scenarios.sh, standby.sh and follower.sh stage the accidents, and pages.sh reads the commands. The
# scenarios of packages.sh run only by name. DECKLOG_TRANSCRIPT=1 prints each command with its output.
# The hosts `a$` to `f$` have the addresses 10.0.0.1 to 10.0.0.6, and `$` is the operator's machine. They are in
# namespaces that end with the script. Missing programs are installed as Debian packages.
set -euo pipefail
# shellcheck source=tests/support/members.sh
. "$(dirname "$0")/../support/members.sh"
# shellcheck source=tests/manual/recipes/pages.sh
. "$root/tests/manual/recipes/pages.sh"

# A recipe must not stay untested because no scenario names it.
check_that_all_were_followed() {
  local missing
  # compose.sh runs this section, because it needs Docker.
  echo 'install.md: Three members with Docker Compose' >>"$work/followed"
  missing=$(cd "$root/docs" && grep -lE '^ *[a-f]+\$ ' -- *.md ../CHANGELOG.md |
    xargs awk 'sub(/^##+ /, "") || FNR == 1 { heading = $0 } /^ *```console$/ { print FILENAME ": " heading }' |
    sort -u | comm -23 - <(sort -u "$work/followed"))
  [[ -z $missing ]] || die "no scenario follows these sections: $missing"
}

# Two releases, whose programs differ by one byte. They have no manual and are not compressed, which saves time.
make_packages() { # make_packages [KIND]
  local arch
  arch=$(dpkg --print-architecture)
  local old=$work/old/decklog-1.0.0-linux-$arch new=$work/new/decklog-1.0.1-linux-$arch
  install -D -m 0644 -t "$old/deploy" "$root"/deploy/*.service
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
  mapfile -t scenarios < <(sed -n 's/^scenario_\(.*\)() {$/\1/p' "$root"/tests/manual/recipes/{standby,scenarios,follower}.sh)
  (($# == 1)) || scenarios=("${@:2}")
  namespaces=(unshare --mount --net --pid --fork --mount-proc --kill-child)
  "${namespaces[@]}" true 2>/dev/null || skip "the recipes of the manual: namespaces require root"
  "$root/tests/support/fetch.sh" basics hosts etcd
  use_work_directory
  clean_up() { wait; }
  install -D "$binary" "$work/bin/decklog"
  install "$root/tests/manual/recipes/scp.sh" "$work/bin/scp"
  install "$DECKLOG_PEERS/bin/etcd" "$work/bin"
  install "$DECKLOG_PEERS/bin/etcdctl" "$work/bin/original-etcdctl"
  if [[ ${scenarios[*]} == *rpm_* ]]; then make_packages; else make_packages deb; fi
  if [[ ${scenarios[*]} == *debian_* ]]; then
    "$root/tests/support/fetch.sh" etcd-package
    cp "$DECKLOG_PEERS"/etcd-package/etcd-server_*.deb "$work"
  fi
  # The scenarios often wait, so two share a core. With many more, members starve and miss their time limits.
  printf '%s\n' "${scenarios[@]}" |
    xargs --max-args 1 --max-procs $((2 * $(nproc))) "${namespaces[@]}" "$0" inside "$work" &
  status=0
  wait $! || status=1
  ((status != 0 || $# > 1)) || check_that_all_were_followed
  exit "$status"
fi
work=$2 scenario=$3 hosts_folder=$2/$3
die() { echo "recipes.sh ($scenario): $*" >&2; exit 1; }
# shellcheck source=tests/manual/recipes/hosts.sh
. "$root/tests/manual/recipes/hosts.sh"
# shellcheck source=tests/manual/recipes/clusters.sh
. "$root/tests/manual/recipes/clusters.sh"
# shellcheck source=tests/manual/recipes/scenarios.sh
. "$root/tests/manual/recipes/scenarios.sh"
# shellcheck source=tests/manual/recipes/standby.sh
. "$root/tests/manual/recipes/standby.sh"
# shellcheck source=tests/manual/recipes/follower.sh
. "$root/tests/manual/recipes/follower.sh"
# shellcheck source=tests/manual/recipes/packages.sh
. "$root/tests/manual/recipes/packages.sh"

trap stop_hosts EXIT
start_hosts
"scenario_$scenario"
report "the recipes of the manual ($scenario)"
