#!/usr/bin/env bash
# Creates the release archive and its checksum. It has the binary, also as `etcd`, `etcdctl` and `etcdutl`. The manual
# and the files that it refers to come with it.
#
#   deploy/release.sh                  builds decklog-VERSION-linux-ARCH.tar.gz and SHA256SUMS in target/package
#   deploy/release.sh BINARY FOLDER    packs a binary that this machine has built, because NOTICES comes from here
#   deploy/release.sh --as-etcd VERSION [BINARY [FOLDER]]
#                                      names the archive and its folder etcd-vVERSION-linux-ARCH, as installers expect
#
# deploy/optimize.sh builds a static binary, guided by a profile. The last line of the output says whether the packed one
# is static. --as-etcd does not change the version that the program reports.
set -euo pipefail
root=$(cd "$(dirname "$0")/.." && pwd)

die() { echo "release.sh: $*" >&2; exit 1; }
etcd=
[[ ${1:-} != --as-etcd=* ]] || set -- --as-etcd "${1#*=}" "${@:2}"
if [[ ${1:-} == --as-etcd ]]; then
  [[ ${2:-} =~ ^v?[0-9]+\.[0-9]+\.[0-9]+(-[a-z0-9.]+)?$ ]] || die "--as-etcd needs a version such as 3.7.1, not '${2:-}'"
  etcd=etcd-v${2#v}
  shift 2
fi
[[ $# -le 2 && ${1:-} != -* && ${2:-} != -* ]] || die "usage: deploy/release.sh [--as-etcd VERSION] [BINARY [FOLDER]]"
if [ $# -ge 1 ]; then
  binary=$1
else
  binary=$("$root/deploy/optimize.sh")
fi
folder=${2:-${CARGO_TARGET_DIR:-$root/target}/package}
[ -x "$binary" ] || die "$binary is not executable"
version=$("$binary" --version | sed -n 's/^Git SHA: decklog //p')
[ -n "$version" ] || die "$binary --version prints no version"
case $(uname -m) in x86_64) arch=amd64 ;; aarch64) arch=arm64 ;; *) arch=$(uname -m) ;; esac
name=${etcd:-decklog-$version}-linux-$arch

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
mkdir -p "$work/$name/deploy" "$work/$name/benches/results" "$folder"
if command -v strip >/dev/null; then strip -o "$work/$name/decklog" "$binary"; else cp "$binary" "$work/$name/decklog"; fi
chmod 0755 "$work/$name/decklog"
# Installers unpack or move single names. Neither a symbolic nor a hard link survives both.
for copy in etcd etcdctl etcdutl; do cp -p "$work/$name/decklog" "$work/$name/$copy"; done
cp "$root"/{README.md,CHANGELOG.md,SECURITY.md,LICENSE} "$work/$name/"
"$root/deploy/notices.sh" >"$work/$name/NOTICES"
cp --recursive "$root/docs" "$work/$name/"
cp "$root"/benches/results/*.{md,svg} "$work/$name/benches/results/"
cp "$root"/deploy/{alerts.yaml,dashboard.json,compose.yaml,decklog.service,files.sh,image.sh,Dockerfile,etcd.Dockerfile} "$work/$name/deploy/"
cp "$root"/deploy/decklog-backup.{service,yaml} "$work/$name/deploy/"
cp --recursive --dereference "$root/deploy/chart" "$work/$name/deploy/"
# The same files always give the same archive.
tar --sort=name --owner=0 --group=0 --numeric-owner --mtime="@${SOURCE_DATE_EPOCH:-0}" -C "$work" -cf - "$name" |
  gzip -n9 >"$folder/$name.tar.gz"
# A folder may hold the archive under both names.
(cd "$folder" && shopt -s nullglob && sha256sum {decklog-"$version",etcd-v*}-linux-*.tar.gz >SHA256SUMS)
echo "$folder/$name.tar.gz: $(($(stat -c %s "$folder/$name.tar.gz") / 1000 / 1000)) MB, checksum in $folder/SHA256SUMS"
if [[ $(ldd "$work/$name/decklog" 2>&1) == *'=>'* ]]; then
  echo "needs glibc $(grep -aoE 'GLIBC_2\.[0-9]+' "$work/$name/decklog" | cut -d_ -f2 | sort -V | tail -n 1) or later"
else
  echo "the program is static"
fi
