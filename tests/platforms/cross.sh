# shellcheck shell=bash
# For macos.sh and arm64.sh, which compile for another target than this machine's.

use_target() { # use_target TARGET PURPOSE
  [[ -d $(rustc --print target-libdir --target "$1") ]] || skip "$2: it needs the standard library from rustup target add $1"
  export CARGO_TARGET_DIR=${CARGO_TARGET_DIR:-$PWD/target}/cross
  export CARGO_INCREMENTAL=0 CARGO_PROFILE_DEV_DEBUG=false CARGO_PROFILE_DEV_OPT_LEVEL=0
}
