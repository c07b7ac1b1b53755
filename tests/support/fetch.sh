#!/usr/bin/env bash
# Installs the outside programs that tests and benchmarks need.
#
#   tests/support/fetch.sh NAME...      installs these names of the table below, unless they are up to date
#   tests/support/fetch.sh --list       prints the table
#
# Programs go into $DECKLOG_PEERS/bin, by default under ~/.cache/decklog/peers. That directory is only a cache: an entry
# is fetched again when its row or its input changes. Calls may run concurrently. Only the source `apt` needs root or sudo.
# Without micromamba, an entry from conda-forge prints SKIPPED, and the call still succeeds.
set -euo pipefail
root=$(cd "$(dirname "$0")/../.." && pwd)
peers=$(realpath --canonicalize-missing "${DECKLOG_PEERS:-${XDG_CACHE_HOME:-$HOME/.cache}/decklog/peers}")
etcd_suite=${DECKLOG_ETCD_SUITE:-sid} kubernetes=${DECKLOG_KUBERNETES_VERSION:-1.34}

# Each source is a function `from_SOURCE` below. A name may have several rows, but only one that installs into the cache.
# After the colon come the results: a directory of the cache, and programs for bin, which NEW=OLD renames.
table="\
system          group    basics file-systems systemd etcd kubernetes kubernetes-api helm coredns grpcurl seaweedfs
linters         group    shellcheck python-linters selenium
console         group    basics chromium etcd prometheus selenium web
basics          apt      curl iproute2 jq openssl procps xz-utils zip zstd
file-systems    apt      bindfs btrfs-progs e2fsprogs xfsprogs
systemd         apt      systemd
hosts           apt      adduser binutils libnss-systemd systemd systemd-container
chromium        apt      chromium chromium-driver
postgresql      apt      postgresql
patroni-system  apt      patroni postgresql python3-etcd
packaging       apt      lintian rpm rpmlint
arm64           apt      crossbuild-essential-arm64 qemu-user
iptables        apt      iptables
llvm            apt      llvm
strace          apt      strace
time            apt      time
valgrind        apt      valgrind
etcd            debian   $etcd_suite etcd-server=3.5.* etcd-client=3.5.* : etcd etcdctl etcdutl
etcd            group    etcd-oldest
etcd-oldest     debian   trixie etcd-server=3.5.* : etcd-oldest=etcd
etcd-package    debian   system etcd-server : etcd-package/
prometheus      debian   bookworm prometheus : prometheus promtool
shellcheck      debian   bookworm shellcheck : shellcheck
go              closure  trixie golang-go golang-etcd-server-dev : table/go/
java            apt      default-jdk-headless
java            closure  system libgrpc-java libguava-java libnetty-java libperfmark-java : table/java/
patroni-debian  apt      python3
patroni-debian  closure  system patroni python3-etcd postgresql-15 postgresql-client-15 : table/patroni-debian/
kubernetes      conda    kubernetes-server=$kubernetes : kube-apiserver kube-controller-manager kube-scheduler kube-proxy kubelet kubeadm
kubernetes      group    kubectl
kubectl         conda    kubernetes-client=$kubernetes : kubectl
kubernetes-api  debian   sid golang-k8s-api-dev golang-k8s-apimachinery-dev : kubernetes-api/
cni             conda    cni-plugins : bridge host-local loopback
helm            conda    kubernetes-helm=4 : helm
coredns         conda    coredns=1.8.4 : coredns
grpcurl         conda    grpcurl : grpcurl
seaweedfs       conda    seaweedfs=4.18 : weed
actionlint      conda    actionlint : actionlint
web             conda    typescript=5.9 biome=2.4.10 : web/
python-linters  venv     ruff==0.17.8 mypy==2.5.0 : python-linters/ ruff mypy
selenium        venv     selenium==4.51.0 : selenium/
wheels          wheels   etcd3gw==2.8.0 : wheels/
json-clients    pip      etcd3gw==2.8.0 tooz==9.2.0 patroni[etcd3]==4.1.5 psycopg2-binary==2.9.13 : python/
patroni-pypi    pip      patroni[etcd3,psycopg2-binary]==4.1.5 : table/patroni-pypi/
grpcio          pip      grpcio==1.76.0 : table/grpcio/
zig             pip      ziglang==0.14.1 : zig/
nextest         crate    cargo-nextest 0.9.143 : nextest/ cargo-nextest
cargo-deny      crate    cargo-deny 0.18.0 : cargo-deny/ cargo-deny
cargo-fuzz      apt      g++
cargo-fuzz      crate    cargo-fuzz 0.12.0 : cargo-fuzz/ cargo-fuzz
released        release  all
newest-release  release  newest"

die() { echo "fetch.sh: $*" >&2; exit 1; }
has() { command -v "$1" >/dev/null; }

from_group() { local member; for member; do fetch "$member"; done; }

# Installs packages into the system.
from_apt() {
  local status apt=(flock --close /var/lib/apt/lists env DEBIAN_FRONTEND=noninteractive apt-get -qq -o DPkg::Lock::Timeout=600)
  if status=$(dpkg-query --show --showformat '${db:Status-Status}\n' "$@" 2>/dev/null) && ! grep -qvx installed <<<"$status"; then return; fi
  has apt-get || die "cannot install $*: apt-get is missing"
  if ((EUID != 0)); then
    has sudo || die "cannot install $*: root or sudo is required"
    apt=(sudo "${apt[@]}")
  fi
  [[ -e $work/updated ]] || { "${apt[@]}" update && touch "$work/updated"; }
  "${apt[@]}" install --yes --no-install-recommends --no-upgrade "$@" >/dev/null
}

# Runs apt with its own package lists, which needs no root. The suite `system` has the sources of this system.
apt_of_suite() { # apt_of_suite SUITE ARGUMENT...
  local mirror lists=$peers/apt/$1 keyring=/usr/share/keyrings/debian-archive-keyring.gpg
  local apt=(flock "$lists" apt-get -q --yes -o "APT::Sandbox::User=$(id -un)" -o "Dir::State::Lists=$lists" -o "Dir::Cache=$work"
    -o "Dir::Cache::archives=$directory" -o Debug::NoLocking=true -o Acquire::Languages=none -o Acquire::Retries=3)
  has apt-get || die "apt-get is missing"
  mkdir -p "$lists/partial" "$directory/partial"
  if [[ $1 != system ]]; then
    mirror=$(apt-get indextargets --no-release-info --format '$(REPO_URI)' 'Created-By: Packages' | sed -n '\|/debian/$|p')
    [[ -n $mirror ]] || die "the apt sources of this system have no Debian mirror"
    echo "deb $([[ ! -r $keyring ]] || echo "[signed-by=$keyring]") ${mirror%%$'\n'*} $1 main" >"$work/sources.list"
    apt+=(-o "Dir::Etc::SourceList=$work/sources.list" -o Dir::Etc::SourceParts=/dev/null -o Dir::State::status=/dev/null)
  fi
  "${apt[@]}" update
  "${apt[@]}" "${@:2}"
}

# These two only unpack packages, because an installation would start their services. A closure includes the
# dependencies, except those that the suite `system` has already installed.
from_debian() { apt_of_suite "$1" download "${@:2}"; unpack; } # from_debian SUITE PACKAGE...
from_closure() { apt_of_suite "$1" install --download-only --reinstall --no-install-recommends "${@:2}"; unpack; rm ./*.deb; }
unpack() { local package; for package in ./*.deb; do dpkg -x "$package" .; done; }

from_conda() {
  # micromamba creates the directory itself.
  cd "$work" && rmdir "$directory"
  micromamba create --yes --quiet --root-prefix "$work/conda" --prefix "$directory" --channel conda-forge "$@"
}

make_venv() { python3 -c 'import ensurepip' || from_apt python3-venv; python3 -m venv "$1"; }
from_venv() { make_venv "$directory"; bin/pip install "$@"; }
from_wheels() { make_venv "$work/venv"; "$work/venv/bin/pip" wheel "$@"; }
# For the Python of the system, which other users such as postgres can run.
from_pip() { from_apt python3-pip; /usr/bin/python3 -m pip install --target "$directory" "$@"; }

# Takes the first of: a program in PATH, conda-forge's build, and a build from crates.io.
from_crate() { # from_crate CRATE OLDEST_VERSION
  local version
  version=$("$1" --version | awk 'NR == 1 { print $2 }') || true
  if [[ $(type -P "$1") != "$peers"/* ]] && printf '%s\n' "$2" "$version" | sort --version-sort --check=quiet; then
    mkdir bin
    ln --symbolic "$(type -P "$1")" bin/
  elif ! from_conda "$1>=$2"; then
    cargo install "$1" --version ">=$2" --locked --debug --root "$directory" --target-dir "$work/target"
  fi
}

# Builds $DECKLOG_RELEASED/COMMIT/decklog.xz for the directories of tests/system/released.
from_release() { # from_release all|newest
  local commit newest archive released=${DECKLOG_RELEASED:-$peers/released} commits=("$root"/tests/system/released/*)
  commits=("${commits[@]##*/}")
  for commit in "${commits[@]}"; do
    archive=$released/$commit/decklog.xz
    [[ ! -e $archive ]] || continue
    newest=$(git -C "$root" merge-base --independent "${commits[@]}" 2>/dev/null) || die "this clone lacks a release: run git fetch --unshallow"
    [[ $1 == all || $newest == "$commit"* ]] || continue
    mkdir -p "$released/$commit" 2>/dev/null && [[ -w $released/$commit ]] || die "$archive is missing, and cannot be written"
    { flock 9; [[ -e $archive ]] || build_release "$commit" "$archive"; } 9<"$released/$commit"
  done
}
build_release() { # build_release COMMIT ARCHIVE
  mkdir "$work/$1"
  # The builds share their dependencies. With the old times of its files, cargo would take a release for the previous one.
  git -C "$root" archive "$1" | tar --extract --touch --directory "$work/$1"
  (cd "$work/$1" && cargo build --release --locked --bin decklog --target-dir "$work/target")
  xz -1 <"$work/target/release/decklog" >"$2.part"
  mv "$2.part" "$2"
}

# An entry with an input is compiled after it has been fetched.
declare -A inputs=([go]=$root/tests/clients/table/client.go [java]=$root/tests/clients/table/PickFirst.java)
compile_go() {
  GOPATH=$PWD/usr/share/gocode GOCACHE=$work/go GO111MODULE=off CGO_ENABLED=0 usr/lib/go/bin/go build -trimpath -o client "$1"
}
compile_java() { javac -Xlint:all,-path,-classfile -Werror -cp 'usr/share/java/*' -d . "$1"; }

# The functions from here on share the variables of `fetch`.
install_entry() {
  local result found directory=$work/entry
  [[ ${results[0]} != */ ]] || directory=$peers/${results[0]%/}
  rm -rf "$directory"
  mkdir -p "$directory"
  cd "$directory"
  "from_$source" "${arguments[@]}"
  [[ ! -v inputs[$name] ]] || "compile_$name" "${inputs[$name]}"
  for result in "${results[@]}"; do
    [[ $result != */ ]] || continue
    found=$(find "$directory"/{usr/bin,bin,lib/cni}/"${result#*=}" 2>/dev/null) || [[ -n $found ]] || die "there is no ${result#*=}"
    # The rename replaces the file safely while another process runs the old one.
    if [[ ${results[0]} == */ ]]; then ln -sf "$found" "$peers/bin/.$name"; else cp --dereference "$found" "$peers/bin/.$name"; fi
    mv "$peers/bin/.$name" "$peers/bin/${result%=*}"
  done
}

is_current() { # is_current STAMP
  local result
  for result in "${results[@]}"; do [[ -d $peers/$result && $result == */ || -x $peers/bin/${result%=*} ]] || return 1; done
  [[ -e $peers/stamps/$name && $(<"$peers/stamps/$name") == "$1" ]]
}

# The stamp is removed first and written last, so an interrupted fetch does not count.
update_entry() {
  local stamp="$peers $source ${arguments[*]} ${results[*]}"
  [[ ! -v inputs[$name] ]] || stamp+=" $(sha256sum <"${inputs[$name]}")"
  case $source in
    venv | wheels) stamp+=" ${python:=$(python3 -c 'import sys; print(sys.base_prefix, sys.version_info[:2])')}" ;;
    pip) stamp+=" $(realpath /usr/bin/python3)" ;;
  esac
  ! is_current "$stamp" || return 0
  [[ $source != conda ]] || has micromamba || { echo "SKIPPED $name: micromamba is missing"; return; }
  mkdir -p "$peers"/{bin,stamps}
  {
    flock 9
    ! is_current "$stamp" || return 0
    echo "fetching $name" >&2
    rm -f "$peers/stamps/$name"
    echo "fetch.sh: cannot fetch $name:" >"$work/log"
    (install_entry) >>"$work/log" 2>&1
    echo "$stamp" >"$peers/stamps/$name"
    rm "$work/log"
  } 9>"$peers/stamps/$name.lock"
}

fetch() { # fetch NAME
  local row name source rest arguments results
  for row in "${rows[@]}"; do
    [[ $row == "$1 "* ]] || continue
    read -r name source rest <<<"$row"
    read -ra arguments <<<"${rest% : *}"
    read -ra results <<<"${rest#* : }"
    if [[ $rest == *' : '* ]]; then update_entry; else "from_$source" "${arguments[@]}"; fi
  done
}

(($# > 0)) || die "usage: tests/support/fetch.sh NAME... | --list"
[[ $* != --list ]] || { echo "$table"; exit; }
mapfile -t rows <<<"$table"
for name; do
  [[ $name =~ ^[a-z0-9-]+$ && $'\n'$table == *$'\n'"$name "* ]] || die "there is no name '$name': --list prints the names"
done
work=$(mktemp -d)
trap '[[ ! -e $work/log ]] || cat "$work/log" >&2; rm -rf "$work"' EXIT
from_group "$@"
