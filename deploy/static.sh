#!/usr/bin/env bash
# Builds a static program, and prints its path. The arguments are those of `cargo rustc`, and name one target:
#
#   deploy/static.sh --bin decklog --release
#
# Only the final link differs from a usual build, so no library is compiled again. It needs the static form of glibc 2.34
# or later, which Debian has in libc6-dev, and Fedora in glibc-static.
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
die() { echo "static.sh: $*" >&2; exit 1; }
[ $# -gt 0 ] || die "usage: deploy/static.sh --bin decklog [OPTION...]"

flags=(-Ctarget-feature=+crt-static)
# The C compiler that links also compiles static.c. Cargo does not know that file, so its checksum causes a new link.
# The file comes after glibc on the command line, so --undefined asks in time for the functions that it needs.
[[ $(rustc -vV) != *-linux-gnu* ]] || flags+=(
  "-Clink-arg=$here/static.c" "-Clink-arg=-DCHECKSUM=$(cksum <"$here/static.c" | cut -d' ' -f1)"
  "-Clink-arg=-Wl,--wrap=dlsym,--undefined=__nss_configure_lookup,--undefined=getrandom"
)
# For a benchmark, Cargo also reports the server binary. If both are up to date, their order varies.
program=$(cargo rustc --locked --manifest-path "$here/../Cargo.toml" --message-format json-render-diagnostics "$@" -- "${flags[@]}" |
  awk '/"executable":"/ && (!found || !/"kind":\["bin"\]/) { found = $0 } END { print found }' |
  sed -n 's/.*"executable":"\([^"]*\)".*/\1/p')
headers=$(readelf --program-headers --dynamic "$program")
[[ ! $headers =~ INTERP|NEEDED ]] || die "$program still needs shared libraries"
echo "$program"
