# shellcheck shell=bash
# For macos.sh and arm64.sh: a Rust with the standard libraries of their targets. It comes from conda-forge, so the
# machine needs no rustup.

cross=${DECKLOG_PEERS:-$PWD/target/peers}/rust-1.94.0

use_cross_rust() { # use_cross_rust PURPOSE
  if [[ ! -e $cross/complete ]]; then
    command -v micromamba >/dev/null || { echo "SKIPPED $1: micromamba is missing"; exit 0; }
    micromamba create --yes --quiet --root-prefix "$cross.cache" --prefix "$cross" --channel conda-forge \
      {rust,rust-std-aarch64-apple-darwin,rust-std-aarch64-unknown-linux-gnu}="${cross##*-}"
    rm -rf "$cross.cache"
    touch "$cross/complete"
  fi
  # Two compilers in one folder would replace each other's build scripts.
  export PATH=$cross/bin:$PATH CARGO_TARGET_DIR=${CARGO_TARGET_DIR:-$PWD/target}/cross
  export CARGO_INCREMENTAL=0 CARGO_PROFILE_DEV_DEBUG=false CARGO_PROFILE_DEV_OPT_LEVEL=0
}
