# shellcheck shell=bash
# For macos.sh and arm64.sh: a Rust with the standard libraries of their targets. It comes from conda-forge, so the
# machine needs no rustup.

use_cross_rust() { # use_cross_rust PURPOSE
  local cross=$DECKLOG_PEERS/cross-rust skipped
  skipped=$(tests/support/fetch.sh cross-rust)
  [[ -z $skipped ]] || skip "$1: micromamba is missing"
  # Two compilers in one folder would replace each other's build scripts.
  export PATH=$cross/bin:$PATH CARGO_TARGET_DIR=${CARGO_TARGET_DIR:-$PWD/target}/cross
  export CARGO_INCREMENTAL=0 CARGO_PROFILE_DEV_DEBUG=false CARGO_PROFILE_DEV_OPT_LEVEL=0
}
