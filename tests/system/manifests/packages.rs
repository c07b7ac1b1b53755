//! Tests the files in the release archive and the images, extracted as installers do. A small stub replaces the Decklog
//! binary.

use std::process::Command;

use crate::support::captured::CapturedProcess;
use crate::support::until::LIMIT;

const DEPLOY: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/deploy");

/// Runs a Bash script in a temporary directory that contains the stub binary `small`.
fn run_with_stub(script: &str) {
    let dir = tempfile::tempdir().expect("a temporary folder");
    let source = "#include <stdio.h>\nint main(void) { puts(\"Git SHA: decklog 0\"); }\n";
    let mut command = Command::new("bash");
    command.args(["-euxc", &format!("cc -x c -o small -\n{script}")]);
    let output = CapturedProcess::run(command.current_dir(&dir).env("deploy", DEPLOY), source, LIMIT);
    let output = output.expect("the script ends");
    assert_eq!(output.code, Some(0), "{}", output.stderr_text());
}

#[test]
fn each_binary_in_the_archive_works_alone() {
    run_with_stub(
        r#""$deploy/release.sh" ./small packed
        for name in decklog etcd etcdctl etcdutl; do
          mkdir "only-$name"
          tar -xzf packed/*.tar.gz -C "only-$name" --strip-components=1 --wildcards "*-linux-*[0-9]/$name"
          "only-$name/$name"
        done"#,
    );
}

#[test]
fn images_have_their_files_and_no_links() {
    run_with_stub(
        r#""$deploy/files.sh" image ./small
        test "$(stat -c %a image/root/tmp)" = 1777
        test "$(grep -c '^-----BEGIN CERTIFICATE' image/root/etc/ssl/certs/ca-certificates.crt)" -gt 50
        cmp "$deploy/../LICENSE" image/root/usr/share/doc/decklog/LICENSE
        grep -q 'Tokio Contributors' image/root/usr/share/doc/decklog/NOTICES
        for path in decklog usr/local/bin/{etcd,etcdctl,etcdutl}; do
          cp --no-dereference "image/root/$path" taken
          ./taken
          rm taken
        done"#,
    );
}

#[test]
fn the_archive_can_have_the_name_and_layout_of_etcd() {
    run_with_stub(
        r#"if "$deploy/release.sh" --as-etcd ./small packed; then exit 1; fi
        "$deploy/release.sh" --as-etcd v3.7.1 ./small packed
        cd packed
        sha256sum --check SHA256SUMS
        archive=$(echo etcd-v3.7.1-linux-*.tar.gz)
        tar -xzf "$archive"
        for name in etcd etcdctl etcdutl; do "${archive%.tar.gz}/$name"; done"#,
    );
}

#[test]
fn archives_and_their_images_have_the_notices() {
    run_with_stub(
        r#""$deploy/release.sh" ./small packed
        tar -xzf packed/*.tar.gz --strip-components=1
        for text in 'Tokio Contributors' /aws-lc/LICENSE /zstd/LICENSE 'The Rust Project Developers' \
          'GNU LESSER GENERAL PUBLIC LICENSE'; do
          grep -q "$text" NOTICES
        done
        deploy/files.sh image ./decklog
        cmp NOTICES image/root/usr/share/doc/decklog/NOTICES"#,
    );
}
