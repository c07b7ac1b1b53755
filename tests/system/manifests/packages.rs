//! The files of the archive and of the images, as installers take them out. A small program replaces the binary.

use std::process::Command;

use crate::support::captured::CapturedProcess;
use crate::support::until::LIMIT;

const DEPLOY: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/deploy");

/// Runs a script in a folder that has the program `small`.
fn run_with_program(script: &str) {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let source = "#include <stdio.h>\nint main(void) { puts(\"Git SHA: decklog 0\"); }\n";
    let mut command = Command::new("bash");
    command.args(["-euxc", &format!("cc -x c -o small -\n{script}")]);
    let output = CapturedProcess::run(command.current_dir(&folder).env("deploy", DEPLOY), source, LIMIT);
    let output = output.expect("the script ends");
    assert_eq!(output.code, Some(0), "{}", output.stderr_text());
}

#[test]
fn each_program_of_the_archive_works_alone() {
    run_with_program(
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
    run_with_program(
        r#""$deploy/files.sh" image ./small
        test "$(stat -c %a image/root/tmp)" = 1777
        test "$(grep -c '^-----BEGIN CERTIFICATE' image/root/etc/ssl/certs/ca-certificates.crt)" -gt 50
        cmp "$deploy/../LICENSE" image/root/usr/share/doc/decklog/LICENSE
        for path in decklog usr/local/bin/{etcd,etcdctl,etcdutl}; do
          cp --no-dereference "image/root/$path" taken
          ./taken
          rm taken
        done"#,
    );
}
