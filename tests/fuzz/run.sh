#!/usr/bin/env bash
# Fuzzes the parsers with cargo-fuzz, one after the other.
#
#   tests/fuzz/run.sh [TARGET...]   all targets, or these
#
# DECKLOG_FUZZ_SECONDS is the time for each target. Logs, corpora and failing inputs stay in target/fuzz.
set -euo pipefail
# shellcheck source=tests/support/members.sh
. "$(dirname "$0")/../support/members.sh"
cd "$root"
tests/support/fetch.sh cargo-fuzz
work=$PWD/target/fuzz
mkdir -p "$work"

# The manifest is not committed, because `cargo install --git` needs a repository with one package.
cat >"$work/Cargo.toml" <<MANIFEST
[workspace]

[package]
name = "fuzzer"
edition = "2024"
metadata.cargo-fuzz = true

[[bin]]
name = "fuzzer"
path = "../../tests/fuzz/fuzzer.rs"

[dependencies]
decklog.path = "../.."
libfuzzer-sys = "0.4.9"
$(grep '^tempfile =' Cargo.toml)
# A target may use any dependency of the library. They are all built anyway.
$(awk '/^\[/ { inside = $0 == "[dependencies]"; next } inside' Cargo.toml)

# The targets never call most dependencies, so optimizing them would only lengthen the build.
[profile.dev]
debug = false
lto = "off"
package.fuzzer.opt-level = 1
package.decklog.opt-level = 1
package.bytes.opt-level = 1
package.crc32c.opt-level = 1
package.prost.opt-level = 1
package.libfuzzer-sys.opt-level = 1
MANIFEST
cp Cargo.lock "$work"

# Sanitizers need nightly Rust. Without unsafe code, they would find little.
options=(--fuzz-dir "$work" --dev --sanitizer none fuzzer)
"$DECKLOG_PEERS/bin/cargo-fuzz" build "${options[@]}"

targets=("$@")
[[ $# -gt 0 ]] || mapfile -t targets < <(basename --suffix=.rs tests/fuzz/targets/*.rs)
failed=0
for target in "${targets[@]}"; do
  mkdir -p "$work/corpus/$target"
  limits=(-max_total_time="${DECKLOG_FUZZ_SECONDS:-300}" -timeout=30 -rss_limit_mb=1024)
  if DECKLOG_FUZZ_TARGET=$target DECKLOG_FUZZ_CORPUS=$work/corpus/$target "$DECKLOG_PEERS/bin/cargo-fuzz" run \
    "${options[@]}" "$work/corpus/$target" -- "${limits[@]}" -artifact_prefix="$work/$target-" >"$work/$target.log" 2>&1; then
    echo "$target: $(grep --text -w DONE "$work/$target.log")"
  else
    echo "$target FAILED: see $work/$target.log"
    failed=1
  fi
done
exit "$failed"
