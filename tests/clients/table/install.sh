#!/usr/bin/env bash
# Fetches and builds the programs of some clients of the table, unless they are there.
#
#   tests/clients/table/install.sh DIR PROGRAM...      some of: go, java, grpcio, patroni-debian, patroni-pypi, kubernetes
#
# Each goes into DIR/table/PROGRAM, apart from Kubernetes, which goes into DIR/bin. An installation of PostgreSQL or
# Patroni would start a service, so Debian's packages are only unpacked. The JDK and Python are installed.
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
mkdir -p "${1:?usage: tests/clients/table/install.sh DIR PROGRAM...}/table"
peers=$(cd "$1" && pwd)
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
apt=(apt-get -qq --yes --no-install-recommends -o DPkg::Lock::Timeout=600 -o APT::Sandbox::User=root)

update() { [[ -e $work/updated ]] || { "${apt[@]}" update && touch "$work/updated"; }; }
need_package() { # need_package NAME
  [[ $(dpkg-query --show --showformat '${db:Status-Status}' "$1" 2>/dev/null) != installed ]] || return 0
  update
  "${apt[@]}" install "$1" >/dev/null
}

# Unpacks the packages, and those of their dependencies that this system lacks.
unpack() { # unpack FOLDER ARGUMENT...
  local package
  mkdir -p "$1" "$work/archives/partial"
  "${apt[@]}" -o "Dir::Cache::archives=$work/archives" install --download-only --reinstall "${@:2}" >/dev/null
  for package in "$work"/archives/*.deb; do dpkg -x "$package" "$1" && rm "$package"; done
}

# Debian 12 has the client of etcd 3.4, so this takes that of 3.5 from Debian 13, through package lists of its own.
fetch_go() {
  local mirror lists=(-o "Dir::Etc::SourceList=$work/sources.list" -o Dir::Etc::SourceParts=/dev/null
    -o "Dir::State::Lists=$work/lists" -o Dir::State::status=/dev/null -o "Dir::Cache=$work")
  mirror=$(apt-get indextargets --no-release-info --format '$(REPO_URI)' 'Created-By: Packages' | grep '/debian/$' | sed -n 1p)
  echo "deb [signed-by=/usr/share/keyrings/debian-archive-keyring.gpg] $mirror trixie main" >"$work/sources.list"
  mkdir -p "$work/lists/partial"
  "${apt[@]}" "${lists[@]}" update
  unpack "$1" "${lists[@]}" golang-go golang-etcd-server-dev
}
build_go() {
  GOPATH=$1/usr/share/gocode GOCACHE=$1/cache GO111MODULE=off CGO_ENABLED=0 \
    "$1/usr/lib/go/bin/go" build -o "$1/client" "$here/client.go"
}

fetch_java() {
  need_package default-jdk-headless
  update
  unpack "$1" libgrpc-java libguava-java libnetty-java libperfmark-java
}
build_java() { javac -Xlint:all,-path,-classfile -Werror -cp "$1/usr/share/java/*" -d "$1" "$here/PickFirst.java"; }

from_pypi() { need_package python3-pip; /usr/bin/python3 -m pip --quiet install --root-user-action ignore --target "$@"; }
fetch_grpcio() { from_pypi "$1" grpcio==1.76.0; }
fetch_patroni-pypi() { from_pypi "$1" 'patroni[etcd3,psycopg2-binary]==4.1.5'; }
fetch_patroni-debian() { need_package python3; update; unpack "$1" patroni python3-etcd postgresql-15 postgresql-client-15; }

for program in "${@:2}"; do
  [[ $program != kubernetes ]] || { "$here/../kubernetes.sh" "$peers" >/dev/null; continue; }
  folder=$peers/table/$program
  if [[ ! -e $folder/fetched ]]; then
    rm -rf "$folder"
    "fetch_$program" "$folder"
    touch "$folder/fetched"
  fi
  if declare -F "build_$program" >/dev/null; then "build_$program" "$folder"; fi
done
