//! Tests that `--enable-log-rotation` leaves the same files with Decklog as with etcd.

use std::fs;
use std::io::Read;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use flate2::read::GzDecoder;
use jiff::Timestamp;
use jiff::civil::DateTime;
use jiff::tz::TimeZone;

use super::{READY, count, parse_lines};
use crate::support::peers::peer_or_skip;
use crate::support::server::{Launch, Server, decklog_program};
use crate::support::until::wait_for_sync;

const OTHER_FILES: [&str; 2] = ["other-2001-01-01T00-00-00.000.log", "server-notes.log"];

/// Returns the sorted file names in `dir`, with timestamps from this test run replaced by `NOW`.
fn names(dir: &Path) -> Vec<String> {
    let name = |file: std::io::Result<fs::DirEntry>| {
        let mut name = file.expect("a file").file_name().into_string().expect("UTF-8");
        let time = name.get(7..30).and_then(|time| DateTime::strptime("%FT%H-%M-%S%.3f", time).ok());
        let now = TimeZone::UTC.to_datetime(Timestamp::now());
        if time.is_some_and(|time| now.duration_since(time).as_hours() == 0) {
            name.replace_range(7..30, "NOW");
        }
        name
    };
    let mut names: Vec<_> = fs::read_dir(dir).expect("the folder exists").map(name).collect();
    names.sort_unstable();
    names
}

/// Starts a server whose log file is already full, and checks that rotation leaves the rotated files in `expected`.
async fn rotate(binary: &Path, config: &str, expected: &[&str]) {
    let config = format!("--log-rotation-config-json={config}");
    let launch = Launch::new(binary, &["--log-outputs=logs/server.log", "--enable-log-rotation", &config]);
    let (dir, full) = (launch.folder.path().join("logs"), "{}\n".repeat((1 << 20) / 3));
    fs::create_dir(&dir).expect("the folder is new");
    for old in ["server-2001-01-01T00-00-00.000.log.gz", "server-2002-01-01T00-00-00.000.log"]
        .iter()
        .chain(&OTHER_FILES)
    {
        fs::write(dir.join(old), "").expect("the folder exists");
    }
    fs::write(dir.join("server.log"), &full).expect("the folder exists");
    fs::set_permissions(dir.join("server.log"), fs::Permissions::from_mode(0o640)).expect("it exists");
    let server = Server::launch(launch).await;
    let mut expected = [expected, &OTHER_FILES, &["server.log"]].concat();
    expected.sort_unstable();
    wait_for_sync(|| (names(&dir) == expected).then_some(())).await;
    let _launch = server.stop().await;
    assert_eq!(names(&dir), expected, "{} {config}", binary.display());
    let files = fs::read_dir(&dir).expect("it exists").map(|file| file.expect("a file").path());
    let newest =
        files.filter(|file| file.to_string_lossy().contains("/server-2")).max().expect("an old file");
    let mut content = fs::read(&newest).expect("it exists");
    if newest.extension().is_some_and(|extension| extension == "gz") {
        GzDecoder::new(&std::mem::take(&mut content)[..]).read_to_end(&mut content).expect("valid gzip");
    }
    assert!(content == full.as_bytes());
    for file in [newest, dir.join("server.log")] {
        assert_eq!(fs::metadata(file).expect("it exists").permissions().mode() & 0o777, 0o640);
    }
    assert!(count(&parse_lines(&fs::read_to_string(dir.join("server.log")).expect("text")), READY) > 0);
}

#[tokio::test]
async fn rotation_keeps_the_same_files_as_etcd() {
    let etcd = peer_or_skip("rotation_keeps_the_same_files_as_etcd", "etcd");
    for binary in etcd.as_deref().into_iter().chain([decklog_program()]) {
        let compressed = ["server-2002-01-01T00-00-00.000.log.gz", "server-NOW.log.gz"];
        tokio::join!(
            rotate(binary, r#"{"maxsize": 1, "maxbackups": 2, "compress": true}"#, &compressed),
            rotate(binary, r#"{"MaxSize": 1, "MaxAge": 7, "unknown": 1}"#, &["server-NOW.log"]),
        );
    }
}

#[tokio::test]
async fn settings_without_effect_get_a_warning() {
    let flags = ["--enable-log-rotation", r#"--log-rotation-config-json={"max_size":1}"#];
    let flags = [flags[0], flags[1], "--distributed-tracing-instance-id=a"];
    let log = Server::start(decklog_program(), &flags).await.stop().await.log();
    for warning in [
        "--enable-log-rotation has no effect: --log-outputs does not include a file",
        r#""max_size" in --log-rotation-config-json has no effect: the fields are maxsize, maxage, maxbackups, localtime, compress"#,
        "--distributed-tracing-instance-id has no effect: it requires --enable-distributed-tracing",
    ] {
        assert_eq!(count(&parse_lines(&log), warning), 1, "{log}");
    }
}
