#!/usr/bin/env bash
# What Linux can prove about the build for macOS, without Apple's SDK. It runs nothing that it builds.
#
#   tests/platforms/macos.sh check    clippy for Apple's target, with the tests of `cargo test`
#   tests/platforms/macos.sh link     compiles and links the program, with the C compiler of Zig
set -euo pipefail
# shellcheck source=tests/support/members.sh
. "$(dirname "$0")/../support/members.sh"
cd "$root"
# shellcheck source=tests/platforms/cross.sh
. tests/platforms/cross.sh
target=aarch64-apple-darwin

use_c_compiler() { # use_c_compiler NAME SCRIPT
  # The path stays the same, because cargo builds the C libraries again when it changes.
  export CC_aarch64_apple_darwin=$CARGO_TARGET_DIR/$1 SDKROOT=/nonexistent
  mkdir -p "$CARGO_TARGET_DIR"
  printf '#!/usr/bin/env bash\n%s\n' "$2" | install /dev/stdin "$CC_aarch64_apple_darwin"
}

check() {
  # A check needs no object code, so this compiler only creates its output. One that accepts -? counts as Microsoft's.
  use_c_compiler no-cc '[[ $1 != "-?" ]] || exit 1; while (($#)); do [[ $1 != -o ]] || : >"$2"; shift; done'
  cargo clippy --locked --target "$target" --lib --bins --tests -- -D warnings
}

link() {
  local zig=$DECKLOG_PEERS/zig frameworks=$CARGO_TARGET_DIR/frameworks name program symbols
  tests/support/fetch.sh zig llvm
  # Zig knows the symbols of macOS's C library, but not those of other libraries. Empty ones take their place.
  for name in Security.framework/Security CoreFoundation.framework/CoreFoundation libiconv; do
    printf '%s\n' '--- !tapi-tbd' 'tbd-version: 4' 'targets: [ arm64-macos ]' "install-name: '/$name'" \
      'exports:' '  - targets: [ arm64-macos ]' "    symbols: [ _unused_${name##*/} ]" ... |
      install -D /dev/stdin "$frameworks/$name.tbd"
  done
  # It also lacks the header of one function of that library.
  install -D /dev/null "$frameworks/CommonCrypto/CommonCryptoError.h"
  install -D /dev/null "$frameworks/CoreServices/CoreServices.h"
  echo 'enum { kCCSuccess }; int CCRandomGenerateBytes(void *, unsigned long);' >"$frameworks/CommonCrypto/CommonRandom.h"
  # Its linker takes no list of exports, which one dependency has for a shared library that we do not use.
  use_c_compiler zig-cc "
    for word; do [[ \$word =~ ^(--target=|-Wl,-exported_symbols_list|-Wl,.*/list\$) ]] || words+=(\"\$word\"); done
    exec ${zig@Q}/ziglang/zig cc -target aarch64-macos -fno-sanitize=undefined -idirafter ${frameworks@Q} \"\${words[@]}\""
  printf '#!/usr/bin/env bash\nexec %q ar "$@"\n' "$zig/ziglang/zig" | install /dev/stdin "$CARGO_TARGET_DIR/zig-ar"
  export AR_aarch64_apple_darwin=$CARGO_TARGET_DIR/zig-ar CARGO_TARGET_AARCH64_APPLE_DARWIN_LINKER=$CC_aarch64_apple_darwin
  # Zig's linker crashes on the program, so that of LLVM takes it, with Zig's list of the C library.
  for name in System c m; do cp "$zig/ziglang/lib/libc/darwin/libSystem.tbd" "$frameworks/lib$name.tbd"; done
  cargo rustc --locked --target "$target" --bin decklog -- -Clinker=rust-lld -Clinker-flavor=ld64.lld \
    -Clink-arg={"-F$frameworks","-L$frameworks",-undefined,dynamic_lookup}
  program=$CARGO_TARGET_DIR/$target/debug/decklog
  symbols=$(llvm-nm -m --undefined-only "$program" | awk '/dynamically looked up/ { print $(NF - 3) }')
  [[ $symbols == *_SecTrustSettings* ]] || die "cannot read the symbols of $program"
  ! grep -vE '^_+k?(CF|Sec)' <<<"$symbols" || die "these symbols are neither in the C library nor in Apple's frameworks"
  echo "the program links for $target, apart from $(wc -l <<<"$symbols") symbols of Security and CoreFoundation"
}

[[ $* =~ ^(check|link)$ ]] || die "usage: tests/platforms/macos.sh check|link"
use_target "$target" "the $1 for macOS"
"$1"
