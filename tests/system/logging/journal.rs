//! Tests `--log-outputs=systemd/journal`, with a socket owned by the test in place of the journal's socket.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::net::UnixDatagram;
use std::path::Path;
use std::process::Command;

use super::{READY, parse_lines};
use crate::support::captured::CapturedProcess;
use crate::support::peers::{peer_or_skip, skip};
use crate::support::server::{Launch, decklog_program};
use crate::support::until::LIMIT;

/// A shell script that runs a command inside a new mount namespace, with the directory `$0` mounted at
/// `/run/systemd/journal`. If `$0` is empty, the journal's socket is missing.
const SCRIPT: &str = "mount -t tmpfs tmpfs /run && mkdir -p /run/systemd/journal && \
    if [ -n \"$0\" ]; then mount --bind \"$0\" /run/systemd/journal; fi && exec \"$@\"";

fn in_namespace(journal: &str, binary: &Path, args: &[String]) -> Command {
    let mut command = Command::new("unshare");
    command.args(["--mount", "--map-root-user", "sh", "-c", SCRIPT, journal]).arg(binary).args(args);
    command
}

fn can_create_namespace(test: &str) -> bool {
    let output = CapturedProcess::run(&mut in_namespace("", "true".as_ref(), &[]), "", LIMIT)
        .expect("the process ends");
    if output.code != Some(0) {
        skip(test, &format!("cannot create a namespace: {}", output.stderr_text()));
    }
    output.code == Some(0)
}

/// Parses an entry of the journal.
fn parse_fields(mut entry: &[u8]) -> BTreeMap<String, String> {
    let text = |bytes: &[u8]| String::from_utf8(bytes.to_vec()).expect("valid text");
    let mut fields = BTreeMap::new();
    while let Some(end) = entry.iter().position(|byte| *byte == b'\n') {
        let (line, rest) = (text(&entry[..end]), &entry[end + 1..]);
        if let Some((name, value)) = line.split_once('=') {
            fields.insert(name.to_owned(), value.to_owned());
            entry = rest;
        } else {
            // A value with line breaks follows its length.
            let (length, rest) = rest.split_first_chunk().expect("a length");
            let length = usize::try_from(u64::from_le_bytes(*length)).expect("a length");
            fields.insert(line, text(&rest[..length]));
            entry = &rest[length + 1..];
        }
    }
    fields
}

/// Starts a server, and returns the journal entry that reports it as ready.
fn ready_entry(binary: &Path) -> BTreeMap<String, String> {
    let launch = Launch::new(binary, &["--log-outputs=systemd/journal"]);
    let journal = launch.folder.path().join("journal");
    fs::create_dir(&journal).expect("the folder is created");
    let socket = UnixDatagram::bind(journal.join("socket")).expect("the socket is bound");
    socket.set_read_timeout(Some(LIMIT)).expect("a limit above zero");
    let journal = journal.to_str().expect("a path in UTF-8");
    let server = CapturedProcess::spawn(&mut in_namespace(journal, binary, &launch.args()));
    let mut entry = vec![0; 64 << 10];
    loop {
        let length =
            socket.recv(&mut entry).unwrap_or_else(|error| panic!("{error}: {}", server.output_so_far()));
        let fields = parse_fields(&entry[..length]);
        if fields["MESSAGE"].contains(READY) {
            server.signal("TERM");
            return fields;
        }
    }
}

#[test]
fn journal_entries_match_etcd() {
    const NAME: &str = "journal_entries_match_etcd";
    if !can_create_namespace(NAME) {
        return;
    }
    for binary in [Some(decklog_program().to_owned()), peer_or_skip(NAME, "etcd")].into_iter().flatten() {
        let fields = ready_entry(&binary);
        let names: Vec<&String> = fields.keys().collect();
        assert_eq!(names, ["MESSAGE", "PACKAGE", "PRIORITY", "SYSLOG_IDENTIFIER"]);
        assert_eq!(fields["PRIORITY"], "6");
        assert_eq!(fields["SYSLOG_IDENTIFIER"], binary.file_name().expect("a name").to_string_lossy());
        assert_eq!(parse_lines(&fields["MESSAGE"])[0]["level"], "info");
    }
}

#[test]
fn missing_journal_is_reported_in_one_line() {
    const NAME: &str = "missing_journal_is_reported_in_one_line";
    if !can_create_namespace(NAME) {
        return;
    }
    let args = ["--log-outputs=systemd/journal".to_owned()];
    let output = CapturedProcess::run(&mut in_namespace("", decklog_program(), &args), "", LIMIT)
        .expect("the process ends");
    let stderr = output.stderr_text();
    let line = "decklog: cannot reach systemd's journal at /run/systemd/journal/socket: ";
    assert!(output.code == Some(1) && stderr.starts_with(line) && stderr.lines().count() == 1, "{output:?}");
}
