//! Each command names a value that it cannot decode, exits with code 1, and never passes a part of it off as an object.

use std::fs;
use std::io::Write;
use std::process::Command;

use flate2::Compression;
use flate2::write::GzEncoder;

use super::values::{entry, field, stored};
use crate::cluster::backup::{Backup, put};
use crate::support::captured::{CapturedProcess, Output};
use crate::support::server::decklog_program;
use crate::support::until::LIMIT;

const SECRET: &str = "MDEyMzQ1Njc4OWFiY2RlZjAxMjM0NTY3ODlhYmNkZWY=";

fn run(backup: &Backup, args: &str) -> Output {
    let mut command = Command::new(decklog_program());
    CapturedProcess::run(command.args(args.split(' ')).current_dir(&backup.dir), "", LIMIT).expect("it ends")
}

fn config(secret: &str) -> String {
    let providers = ["aescbc", "aesgcm", "secretbox"]
        .map(|name| format!("  - {name}: {{keys: [{{name: a, secret: {secret}}}]}}\n"));
    format!("resources:\n- providers:\n{}", providers.concat())
}

/// Returns the name, value and expected message of each bad value.
fn bad_values(compressed: &[u8]) -> Vec<(&'static str, Vec<u8>, &'static str)> {
    let whole = stored("ConfigMap", &[], &[entry(2, "key", "value")]);
    let deep = format!(
        r#"{{"apiVersion":"a.b/v1","kind":"A","metadata":{{}},"a":{}{}}}"#,
        "[".repeat(9999),
        "]".repeat(9999)
    );
    let encrypted = |label: &str| [format!("k8s:enc:{label}:").as_bytes(), &[7; 64]].concat();
    vec![
        ("truncated", whole[..whole.len() - 3].to_vec(), "it is damaged"),
        ("cut-json", deep.as_bytes()[..30].to_vec(), "it is damaged"),
        ("deep", deep.into_bytes(), "nested too deeply"),
        ("newer", stored("ConfigMap", &[], &[field(77, "new")]), "does not know field 77 of v1.ConfigMap"),
        ("unknown", stored("Gadget", &[], &[]), "does not know the kind \"v1 Gadget\""),
        (
            "compressed",
            [&whole[..21], &field(2, compressed), &field(3, "gzip")].concat(),
            "encoding or type \"gzip\"",
        ),
        ("cbc", encrypted("aescbc:v1:a"), "is wrong"),
        ("gcm", encrypted("aesgcm:v1:a"), "is wrong"),
        ("box", encrypted("secretbox:v1:a"), "is wrong"),
        ("short", b"k8s:enc:aescbc:v1:a:0123456789abcdef".to_vec(), "is wrong"),
        ("retired", encrypted("aescbc:v1:old"), "which is not in the --encryption-provider-config"),
    ]
}

#[tokio::test]
async fn bad_values_are_named_and_never_become_partial_objects() {
    let backup = Backup::in_dir();
    let server = backup.serve(&[]).await;
    fs::write(backup.dir.path().join("encryption"), config(SECRET)).expect("written");
    let mut encoder = GzEncoder::new(Vec::new(), Compression::best());
    encoder.write_all(&vec![0; 1 << 20]).expect("compressed");
    // gzip concatenates its members, so this expands to a gigabyte.
    let compressed = encoder.finish().expect("compressed").repeat(1000);
    let (cases, mut last) = (bad_values(&compressed), 0);
    put(&server, "/k/good", stored("ConfigMap", &[], &[entry(3, "release", &compressed)])).await;
    for (name, value, _) in &cases {
        last = put(&server, format!("/k/{name}"), value.clone()).await;
    }
    backup.wait_until_saved(1, last).await;
    let decrypting = |args: String| run(&backup, &format!("{args} --encryption-provider-config encryption"));
    for (name, _, message) in cases {
        let get = decrypting(format!("ctl get /k/{name} -w yaml --endpoints {}", server.launch.client_url()));
        let diff = decrypting(format!("backup changes backup --diff --prefix /k/{name}"));
        let restore =
            decrypting(format!("restore --from backup --only /k/{name} --only /k/good --to-manifests -"));
        for output in [&get, &diff, &restore] {
            let errors = output.stderr_text();
            assert!(
                output.code == Some(1) && errors.contains(message) && errors.contains(name),
                "{name}: {errors}"
            );
        }
        let shown = if name == "newer" { "\"77\":\n- new\n" } else { "key: /k/" };
        assert!(get.stdout_text().starts_with(shown), "{}", get.stdout_text());
        let manifests = restore.stdout_text();
        assert!(manifests.matches("\nkind: ").count() == 1 && manifests.contains("release: H4sI"), "{name}");
    }
}

#[tokio::test]
async fn an_encryption_config_is_read_however_it_was_saved_and_is_never_quoted() {
    let backup = Backup::in_dir();
    let server = backup.serve(&[]).await;
    put(&server, "key", [&b"k8s:enc:aesgcm:v1:a:"[..], &[7; 64]].concat()).await;
    let (good, url) = (config(SECRET), server.launch.client_url());
    let wide: Vec<u8> = format!("\u{feff}{good}").encode_utf16().flat_map(u16::to_le_bytes).collect();
    for (content, message) in [
        (wide, "is wrong"),
        (format!("\u{feff}---\n{good}").replace('\n', "\r\n").into_bytes(), "is wrong"),
        (config(&SECRET[4..]).into_bytes(), "must be 16, 24 or 32 bytes in base64"),
        (config(&format!("[{SECRET}]")).into_bytes(), "not an EncryptionConfiguration (line 3)"),
        (SECRET.into(), "not an EncryptionConfiguration"),
        (Vec::new(), "not an EncryptionConfiguration"),
    ] {
        fs::write(backup.dir.path().join("file"), content).expect("written");
        let output =
            run(&backup, &format!("ctl get key -w yaml --endpoints {url} --encryption-provider-config file"));
        let errors = output.stderr_text();
        assert!(
            output.code == Some(1) && errors.contains(message) && !errors.contains(&SECRET[8..]),
            "{errors}"
        );
    }
    let output = run(&backup, &format!("ctl get key --endpoints {url} --encryption-provider-config file"));
    assert!(output.stderr_text().contains("only for `--write-out=yaml`"));
}
