#!/usr/bin/env bash
# Makes the packages from a release archive, and checks them. It installs them only in roots and hosts of its own.
#
#   tests/deploy/packages.sh ARCHIVE [CHECK...]      some of: files, lints, empty_root, hosts; needs root
set -euo pipefail
# shellcheck source=tests/support/members.sh
. "$(dirname "$0")/../support/members.sh"
archive=$(realpath "${1:?usage: tests/deploy/packages.sh ARCHIVE [CHECK...]}")
name=$(basename "$archive" .tar.gz)
use_work_directory
cd "$work"

pack_in() { # pack_in FOLDER
  mkdir "$1"
  cp "$archive" "$1"
  (cd "$1" && sha256sum "$name.tar.gz" >SHA256SUMS)
  "$root/deploy/packages.sh" "$1/$name.tar.gz" >/dev/null
}

# A second run, later and with other habits, gives the same bytes. Both kinds have the archive's program and manual.
check_files() {
  local top unit
  (umask 077 && TZ=Asia/Tokyo pack_in second)
  diff -r first second
  [[ $(cd first && sha256sum --check SHA256SUMS | wc -l) == 5 ]] || die "SHA256SUMS must have the archive and four packages"
  dpkg-deb --extract first/decklog_*.deb deb
  rpm --root "$work/rpm" --install --nodeps --noscripts first/decklog-[0-9]*.rpm 2>/dev/null
  for top in deb rpm; do
    cmp "$name/decklog" "$top/usr/bin/decklog"
    cmp "$name/NOTICES" "$top/usr/share/doc/decklog/NOTICES"
    diff -r "$name/docs" "$top/usr/share/doc/decklog/docs"
    cmp "$root/deploy/decklog-backup.yaml" "$top/usr/share/doc/decklog/deploy/decklog-backup.yaml"
    for unit in decklog decklog-backup; do
      test -f "$top$(sed -n 's/^Documentation=file://p' "$top/usr/lib/systemd/system/$unit.service")"
    done
  done
  [[ -z $(dpkg-deb --field first/decklog_*.deb Conflicts Breaks Replaces Provides) ]] || die "apt could remove etcd's server"
}

check_lints() {
  local accepted=(
    -e ' statically-linked-binary '      # One file serves all releases of a distribution.
    -e ' no-signature$'                  # Signing needs a maintainer's key.
    -e '^decklog-etcdctl.* no-binary$'   # Each architecture's build makes these links, so their files need different names.
  )
  lintian --allow-root --fail-on error first/*.deb
  # rpmlint fails for the accepted errors, too, so its last line shows that it has run.
  rpmlint first/*.rpm >rpmlint.log || true
  grep '^ *2 packages and 0 specfiles checked' rpmlint.log || die "rpmlint has failed: $(<rpmlint.log)"
  if grep ': E: ' rpmlint.log | grep -v "${accepted[@]}"; then die "rpmlint reports these errors"; fi
}

# Such a root has no shell for the scripts of the package. The scenario rpm_life_cycle runs them.
check_empty_root() {
  rpm --root "$work/empty" --install --nodeps --noscripts first/*.rpm 2>/dev/null
  unshare --net sh -c 'ip link set lo up && exec "$@"' - "$root/tests/manual/first_session.sh" "$work/empty/usr/bin/decklog"
  if [[ $(ldd empty/usr/bin/decklog 2>&1) == *'=>'* ]]; then
    echo "SKIPPED the program inside the empty root: it is not static"
  else
    chroot empty /usr/bin/etcdctl version
  fi
}

check_hosts() {
  local scenarios
  mapfile -t scenarios < <(sed -n 's/^scenario_\(.*\)() {$/\1/p' "$root/tests/manual/recipes/packages.sh")
  "$root/tests/manual/recipes.sh" "$name/decklog" "${scenarios[@]}"
}

shift
(($# > 0)) || set -- files lints empty_root hosts
for check; do declare -F "check_$check" >/dev/null || die "there is no check '$check'"; done
"$root/tests/support/fetch.sh" basics packaging
tar -xzf "$archive"
pack_in first
for check; do
  "check_$check"
  echo "the packages pass the check '$check'"
done
