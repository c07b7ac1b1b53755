#!/usr/bin/env bash
# Makes the packages for apt and dnf from an archive of deploy/release.sh, and adds them to SHA256SUMS beside it.
#
#   deploy/packages.sh ARCHIVE [deb|rpm]      by default both kinds, which need dpkg-deb and rpmbuild
#
# ARCHIVE may also be the unpacked folder. It must be for this machine, because its program prints the shell completions.
# `decklog` has the program, the units and the manual. `decklog-etcdctl` adds the names etcdctl and etcdutl.
# DECKLOG_MAINTAINER names the packager, as `NAME <ADDRESS>`. The same archive and tools always give the same files.
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
umask 022

die() { echo "packages.sh: $*" >&2; exit 1; }
[[ ($# == 1 || $# == 2) && $1 != -* && ${2:-deb} =~ ^(deb|rpm)$ ]] || die "usage: deploy/packages.sh ARCHIVE [deb|rpm]"
[[ -e $1 ]] || die "there is no $1"
archive=$(realpath --no-symlinks "$1") kinds=${2:-deb rpm}
folder=$(dirname "$archive") name=$(basename "$archive" .tar.gz)
[[ $name =~ ^decklog-(.+)-linux-(amd64|arm64)$ ]] || die "$1 is not named decklog-VERSION-linux-ARCH, for amd64 or arm64"
version=${BASH_REMATCH[1]} arch=${BASH_REMATCH[2]}
[[ $kinds != *deb* ]] || command -v dpkg-deb >/dev/null || die "dpkg-deb is missing: install it, or ask only for rpm"
[[ $kinds != *rpm* ]] || command -v rpmbuild >/dev/null || die "rpmbuild is missing: install it, or ask only for deb"

# In both formats, only a tilde sorts 1.0.0-rc.1 before 1.0.0.
ordered_version=${version//-/\~}
maintainer=${DECKLOG_MAINTAINER:-Decklog <nobody@decklog.invalid>}
# The tools take the archive's date of 1970 for a mistake, so the default is the year 2000.
export SOURCE_DATE_EPOCH=${SOURCE_DATE_EPOCH:-946684800} LC_ALL=C
declare -A summaries=(
  [decklog]='Replicated key-value server with the etcd v3 API'
  [decklog-etcdctl]='Decklog under the names etcdctl and etcdutl'
)
declare -A descriptions=(
  [decklog]=$'Decklog replaces etcd, the store for configuration, locks and the state of\nKubernetes. This package neither starts nor restarts a member.'
  [decklog-etcdctl]=$'These links let Decklog take the place of the command-line tools of etcd.\nThe package also has their shell completions.'
)
made=()
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

put() { install -D -m 0644 /dev/stdin "$1"; }

lay_out_server() { # lay_out_server UNPACKED_ARCHIVE
  local top=$work/decklog paths='s|/usr/local/share/doc/decklog/|/usr/share/doc/decklog/docs/|; s|/usr/local/bin/|/usr/bin/|'
  install -D "$1/decklog" "$top/usr/bin/decklog"
  # The pages link to each other and to deploy/, so they keep their places.
  mkdir -p "$top/usr/share/doc/decklog"
  tar -C "$1" --anchored --exclude ./decklog --exclude './etcd*' -cf - . |
    tar -C "$top/usr/share/doc/decklog" --no-same-owner -xf -
  find "$top/usr/share/doc" -type f -exec chmod 0644 {} +
  put "$top/usr/share/decklog/member.env.example" <"$here/package/member.env.example"
  {
    echo '# The settings of the member are in /etc/decklog/member.env. To change this unit, run "systemctl edit decklog".'
    echo '# The service can write only to /var/lib/decklog, /var/log/decklog, and directories that you add to ReadWritePaths=.'
    sed -n '/^\[Unit\]$/,$p' "$1/deploy/decklog.service" | sed -e "$paths" -e 's|^DynamicUser=yes$|DynamicUser=no\nUser=decklog|
      s|^\[Unit\]$|&\n# Without settings, the member would found a cluster of one.\nAssertFileNotEmpty=/etc/decklog/member.env|'
  } | put "$top/usr/lib/systemd/system/decklog.service"
  sed "$paths" "$1/deploy/decklog-backup.service" | put "$top/usr/lib/systemd/system/decklog-backup.service"
}

lay_out_links() {
  local top=$work/decklog-etcdctl program=$work/decklog/usr/bin/decklog tool
  mkdir -p "$top/usr/bin"
  for tool in ctl utl; do
    ln -s decklog "$top/usr/bin/etcd$tool"
    "$program" "$tool" completion bash | put "$top/usr/share/bash-completion/completions/etcd$tool"
    "$program" "$tool" completion fish | put "$top/usr/share/fish/vendor_completions.d/etcd$tool.fish"
    "$program" "$tool" completion zsh | put "$top/usr/share/zsh/site-functions/_etcd$tool"
  done
}

copy_for() { # copy_for KIND PACKAGE: prints the folder of the copy
  mkdir -p "$work/$1"
  cp -al "$work/$2" "$work/$1/"
  echo "$work/$1/$2"
}

settle() { # settle FOLDER: modes and times must not depend on who has built the archive, or when
  chmod -R u+w,go-w,a+rX "$1"
  find "$1" -exec touch --no-dereference --date "@$SOURCE_DATE_EPOCH" {} +
}

pack_deb() { # pack_deb PACKAGE FOLDER FIELD...
  local documents=$2/usr/share/doc/$1 file=${1}_${version}_$arch.deb
  put "$documents/copyright" <<END
Copyright: the authors of Decklog
Decklog has the Apache License 2.0: see /usr/share/common-licenses/Apache-2.0.
/usr/share/doc/decklog/NOTICES has the licences of all that its program contains.
END
  printf '%s (%s) stable; urgency=medium\n\n  * See /usr/share/doc/decklog/CHANGELOG.md.\n\n -- %s  %s\n' "$1" "$ordered_version" \
    "$maintainer" "$(date --utc --rfc-email --date "@$SOURCE_DATE_EPOCH")" | gzip -n9 | put "$documents/changelog.gz"
  (cd "$2" && find usr -type f -print0 | sort -z | xargs -0 md5sum) | put "$2/DEBIAN/md5sums"
  printf '%s\n' "Package: $1" "Version: $ordered_version" "Architecture: $arch" "Maintainer: $maintainer" \
    "Installed-Size: $(find "$2/usr" -type f -printf '%s\n' | awk '{ size += int($1 / 1024) + 1 } END { print size }')" \
    'Section: database' 'Priority: optional' "${@:3}" \
    "Description: ${summaries[$1]}" " ${descriptions[$1]//$'\n'/$'\n' }" | put "$2/DEBIAN/control"
  settle "$2"
  # Ubuntu's default is zstd, which Debian 11 cannot unpack.
  dpkg-deb --root-owner-group -Z"${DPKG_DEB_COMPRESSOR_TYPE:-xz}" --build "$2" "$folder/$file" >/dev/null
  made+=("$file")
}

make_deb() {
  local top depends=passwd program=$work/decklog/usr/bin/decklog
  if [[ $(ldd "$program" 2>&1) == *'=>'* ]]; then
    depends+=", libgcc-s1, libc6 (>= $(grep -aoE 'GLIBC_2\.[0-9]+' "$program" | cut -d_ -f2 | sort -V | tail -n 1))"
  fi
  top=$(copy_for deb decklog)
  install -D "$here/package/installed.sh" "$top/DEBIAN/postinst"
  install -D "$here/package/removing.sh" "$top/DEBIAN/prerm"
  put "$top/etc/needrestart/conf.d/decklog.conf" <"$here/package/needrestart.conf"
  echo /etc/needrestart/conf.d/decklog.conf | put "$top/DEBIAN/conffiles"
  # It must not conflict with etcd-server. apt would remove that package, whose later purge deletes /var/lib/etcd.
  pack_deb decklog "$top" "Depends: $depends"

  top=$(copy_for deb decklog-etcdctl)
  mv "$top"/usr/share/zsh/{site-functions,vendor-completions}
  # Debian 13's etcd-server has etcdutl. For the same reason, it is left to dpkg to refuse that file.
  pack_deb decklog-etcdctl "$top" 'Depends: decklog' 'Conflicts: etcd-client'
}

pack_rpm() { # pack_rpm PACKAGE TAG...: the sections of its spec come from standard input
  local top machine=x86_64 file
  [[ $arch == amd64 ]] || machine=aarch64
  top=$(copy_for rpm "$1") file=$1-$version.$machine.rpm
  settle "$top"
  {
    printf '%s\n' "Name: $1" "Version: $ordered_version" 'Release: 1' "Summary: ${summaries[$1]}" 'License: Apache-2.0' \
      "Packager: $maintainer" 'Group: Applications/Databases' "${@:2}" %description "${descriptions[$1]}" \
      %install "cp -a '$top/.' %{buildroot}"
    cat
    printf '%s\n' %changelog "* $(date --utc --date "@$SOURCE_DATE_EPOCH" '+%a %b %d %Y') $maintainer - $ordered_version-1" \
      '- See /usr/share/doc/decklog/CHANGELOG.md.'
  } >"$work/$1.spec"
  # The files stay as the archive has them, and nothing of this machine gets into the header.
  rpmbuild -bb --quiet --target "$machine-linux" --define "_topdir $work/rpmbuild" --define "_rpmdir $folder" \
    --define "_rpmfilename $file" --define '_binary_payload w6.xzdio' --define '__os_install_post %{nil}' \
    --define 'debug_package %{nil}' --define '_build_id_links none' --define '_buildhost decklog' \
    --define 'use_source_date_epoch_as_buildtime 1' --define 'clamp_mtime_to_source_date_epoch 1' "$work/$1.spec" >/dev/null
  made+=("$file")
}

make_rpm() {
  pack_rpm decklog 'Requires(post): /usr/sbin/useradd, coreutils' <<END
%post
$(sed '1d; s/%/%%/g' "$here/package/installed.sh")
%preun
$(sed '1d; s/%/%%/g' "$here/package/removing.sh")
%files
/usr/bin/decklog
/usr/lib/systemd/system/decklog.service
/usr/lib/systemd/system/decklog-backup.service
/usr/share/decklog
%doc /usr/share/doc/decklog
END
  # rpm itself refuses to overwrite the etcdctl of another package, so no conflict is declared.
  pack_rpm decklog-etcdctl 'Requires: decklog' <<END
%files
$(find "$work/decklog-etcdctl" ! -type d -printf '/%P\n' | sort)
END
}

if [[ -d $archive ]]; then
  lay_out_server "$archive"
else
  tar -C "$work" --exclude "$name/etcd*" -xzf "$archive"
  lay_out_server "$work/$name"
fi
lay_out_links
for kind in $kinds; do "make_$kind"; done

cd "$folder"
touch SHA256SUMS
{ grep -vFf <(printf '  %s\n' "${made[@]}") SHA256SUMS || true; sha256sum "${made[@]}"; } >"$work/sums"
cp "$work/sums" SHA256SUMS
for file in "${made[@]}"; do echo "$folder/$file"; done
