//! Rules that neither the compiler nor clippy checks: module uses, file lengths, banned words.
//!
//! This test uses only the standard library, so that `.ci/run tidy` can run it before anything else is built.

mod manual;
mod modules;
mod retired_words;

use std::fs;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::process::Command;

/// The longest allowed file, in lines. Generated files are in the build directory and do not count.
const MAX_LINES: usize = 500;

/// Files that may be longer, each with the reason.
const LENGTH_EXCEPTIONS: &[(&str, &str)] = &[];

/// A directory, words that its Rust files must not contain, and the exceptions.
const BANNED: &[(&str, &[&str], &[&str])] = &[
    ("src", &["TODO", "FIXME", "XXX", "for now", "todo!", "unimplemented!", "dbg!"], &[]),
    (
        "src",
        &["print!", "println!", "eprint!", "eprintln!"],
        // These macros panic when the output is closed or full. Randomized tests may use them to print their seeds.
        &["src/tests/"],
    ),
    (
        "src",
        &["sled"],
        &["src/storage/store.rs", "src/storage/store/", "src/storage/engine.rs", "src/storage/engine/"],
    ),
    (
        "src",
        &["std::fs"],
        &[
            "src/storage.rs",
            "src/storage/",
            "src/storage/datadir.rs",
            "src/storage/datadir/",
            "src/base/system/",
            "src/base/whole_file.rs",
            "src/backup/key.rs",
            "src/backup/destination/directory.rs",
            "src/backup/destination/mounts.rs",
            "src/backup/destination/s3/credentials.rs",
            "src/cluster/peers/etcd/snapshots.rs",
            "src/cluster/backup_writer/state_file.rs",
            "src/cluster/backup_writer/unsaved.rs",
            "src/config/file.rs",
            "src/config/help.rs",
            "src/config/password_file.rs",
            "src/telemetry/logging/output.rs",
            "src/telemetry/logging/output/",
            "src/kubernetes/encryption.rs",
            "src/tests/",
            "src/tools/inspect.rs",
            "src/tools/rescue.rs",
            "src/tools/snapshot/",
            "src/tools/backup/",
            "src/tools/temporary.rs",
            "src/tools/temporary/",
            "src/tools/utl/",
            "src/state/etcd_files/",
            "src/server/restore.rs",
            "src/telemetry/metrics/table/tests.rs",
            "src/tools/bench/cpu.rs",
            "src/state/auth/jwt/tests.rs",
            "src/net/tls.rs",
            "src/net/tls/files.rs",
            "src/net/tls/self_signed.rs",
        ],
    ),
    // Linux-specific paths and calls. Some of the calls also compile for macOS, where they behave differently.
    (
        "src",
        &[
            "\"/proc",
            "\"/sys",
            "\"/dev/shm",
            "os::linux",
            "target_os",
            "fallocate",
            "fadvise",
            "fsync(",
            "fdatasync(",
            "setpriority_process",
        ],
        // The load tool reads other processes' statistics, and omits the figures that it cannot read.
        &[
            "src/base/system.rs",
            "src/base/system/",
            "src/tools/bench/cpu.rs",
            "src/storage/store/tests/compaction.rs",
        ],
    ),
    // The texts of etcd's errors come from one table.
    ("src", &["\"etcdserver:"], &["src/client_error.rs"]),
    ("src", &["#[allow", "#![allow", "#[ignore", "should_panic"], &[]),
    ("tests", &["TODO", "FIXME", "#[allow", "#![allow", "#[ignore", "should_panic"], &["tests/tidy/main.rs"]),
    ("benches", &["TODO", "FIXME", "#[allow", "#![allow"], &[]),
];

/// With several packages, `cargo install --git URL` needs a package name.
#[test]
fn the_project_is_one_package() {
    let Some(mut git) = git_or_skip("the_project_is_one_package") else { return };
    let listed = git.args(["ls-files", "--cached", "--others", "--exclude-standard"]).output();
    let listed = String::from_utf8(listed.expect("git starts").stdout).expect("file names are UTF-8");
    let packages: Vec<&str> = listed.lines().filter(|name| name.ends_with("Cargo.toml")).collect();
    assert_eq!(packages, ["Cargo.toml"]);
}

/// Packagers build with `--all-features`, which must give the same server.
#[test]
fn no_cargo_feature_changes_the_binary() {
    let script = fs::read_to_string("build.rs").expect("the build script is readable");
    assert!(!script.contains("CARGO_FEATURE_"), "build.rs tests a feature");
    for file in rust_files("src") {
        assert!(!file.text.contains("feature = \""), "{} tests a feature", file.name);
    }
}

#[test]
fn source_files_are_short_and_documented() {
    let mut wrong = Vec::new();
    for file in ["src", "tests", "benches"].into_iter().flat_map(rust_files) {
        let lines = file.text.lines().count();
        let is_exception = LENGTH_EXCEPTIONS.iter().any(|(name, _)| *name == file.name);
        if lines > MAX_LINES && !is_exception {
            wrong.push(format!("{} has {lines} lines, more than {MAX_LINES}", file.name));
        }
        if !file.text.starts_with("//!") {
            wrong.push(format!("{} does not begin with a module comment", file.name));
        }
        if file.name.ends_with("/mod.rs") {
            wrong.push(format!("{} should have its directory's name, next to that directory", file.name));
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}

#[test]
fn sources_contain_no_banned_words() {
    let mut wrong = Vec::new();
    for (dir, words, exceptions) in BANNED {
        for file in rust_files(dir) {
            if exceptions
                .iter()
                .any(|name| file.name == *name || (name.ends_with('/') && file.name.starts_with(name)))
            {
                continue;
            }
            for (number, line) in file.text.lines().enumerate() {
                let found = words.iter().filter(|word| has_word(line, word));
                wrong.extend(found.map(|word| format!("{}:{}: {word}", file.name, number + 1)));
            }
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}

/// Each module has one path. Only the files of `tests/support` are part of several crates.
#[test]
fn only_shared_test_support_is_included_by_path() {
    for file in ["src", "tests", "benches"].into_iter().flat_map(rust_files) {
        for line in file.text.lines().filter(|line| line.trim_start().starts_with("#[path")) {
            assert!(line.contains("/support/"), "{}: {line}", file.name);
        }
    }
}

/// The sources contain each message of the server that the manual explains. `...` is a placeholder.
#[test]
fn documented_log_lines_exist_in_sources() {
    let mut sources = String::new();
    for file in rust_files("src") {
        // A backslash at the end of a line continues the string.
        let lines = file.text.lines().map(|line| line.trim_start());
        sources.extend(lines.map(|line| line.strip_suffix('\\').map_or(format!("{line}\n"), str::to_owned)));
    }
    let page = Path::new(env!("CARGO_MANIFEST_DIR")).join("docs/troubleshooting.md");
    let document = fs::read_to_string(page).expect("it is readable");
    let cells = first_column(&document, "it says");
    let quoted: Vec<&str> = cells.flat_map(|cell| cell.split('`').skip(1).step_by(2)).collect();
    assert!(quoted.len() > 15, "{quoted:#?}");
    let mut wrong = Vec::new();
    for quote in quoted {
        let words: Vec<&str> = quote.split(' ').collect();
        let parts = words.split(|word| *word == "...").map(|part| part.join(" "));
        // The cause after a colon comes from a separate string in the sources.
        let parts = parts.flat_map(|part| part.split(": ").map(str::to_owned).collect::<Vec<_>>());
        wrong.extend(parts.filter(|part| !sources.contains(part)));
    }
    assert!(wrong.is_empty(), "the manual quotes lines that are not in the sources: {wrong:#?}");
}

/// Tests must wait at least 30 s before they time out, because shorter deadlines would fail on a busy machine.
#[test]
fn test_deadlines_are_long_enough() {
    const MIN_SECONDS: u64 = 30;
    let mut wrong = Vec::new();
    for file in ["src", "tests"].into_iter().flat_map(rust_files) {
        if file.name.starts_with("src") && !file.is_test() {
            continue;
        }
        for (number, line) in file.text.lines().enumerate() {
            let is_limit = line.contains("LIMIT: Duration")
                || line.contains("DEADLINE: Duration")
                || line.contains("let deadline = ");
            let seconds = line.split_once("from_secs(").and_then(|(_, rest)| rest.split(')').next());
            let seconds = seconds.and_then(|text| text.parse::<u64>().ok());
            if is_limit && seconds.is_some_and(|seconds| seconds < MIN_SECONDS) {
                wrong.push(format!("{}:{}: {}", file.name, number + 1, line.trim()));
            }
        }
    }
    assert!(wrong.is_empty(), "deadlines shorter than {MIN_SECONDS} s: {wrong:#?}");
}

/// A patch in `tests/bugs` is useless once it no longer applies to the sources.
#[test]
fn known_bug_patches_apply() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let dir = fs::read_dir(root.join("tests/bugs")).expect("tests/bugs is readable");
    let mut patches: Vec<PathBuf> = dir.map(|entry| entry.expect("the entry is readable").path()).collect();
    patches.retain(|path| path.extension().is_some_and(|extension| extension == "patch"));
    patches.sort();
    for (number, patch) in patches.iter().enumerate().skip(1) {
        let name = patch.file_name().expect("each patch has a file name").to_string_lossy();
        assert!(name.starts_with(&format!("{number:02}-")), "patch {number:02} is missing before {name}");
        let text = fs::read_to_string(patch).expect("each patch is readable");
        let (header, _) = text.split_once("\ndiff --git ").expect("each patch has a header");
        for prefix in ["bug: ", "known: ", "test: "] {
            assert!(
                header.lines().any(|line| line.starts_with(prefix)),
                "the header of {name} has no line `{prefix}`"
            );
        }
        assert!(text.contains(&format!("bug({number})")), "{name} does not use bug({number})");
    }
    let Some(mut git) = git_or_skip("known_bug_patches_apply") else { return };
    let applied = git.args(["apply", "--check"]).args(&patches).current_dir(root).output();
    let applied = applied.expect("git starts");
    assert!(applied.status.success(), "a patch does not apply: {}", String::from_utf8_lossy(&applied.stderr));
}

/// Without an instruction count baseline for x86-64, the gate would skip `benches/guard`.
#[test]
fn committed_baselines_are_complete() {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("benches/guard");
    let files = fs::read_dir(dir)
        .expect("benches/guard is readable")
        .map(|entry| entry.expect("the entry is readable").path());
    let files: Vec<_> =
        files.filter(|path| path.extension().is_some_and(|extension| extension == "txt")).collect();
    assert!(files.iter().any(|path| path.ends_with("x86_64.txt")), "x86_64.txt is missing: {files:?}");
    for path in files {
        let text = fs::read_to_string(&path).expect("the baseline is readable");
        let is_count = |line: &&str| line.split_whitespace().nth(1).is_some_and(|n| n.parse::<u64>().is_ok());
        let counts = text.lines().filter(is_count).count();
        assert!(counts > 10 && text.contains("rustc "), "{} is incomplete", path.display());
    }
}

/// Returns a git command, or reports the test as skipped. `cargo test` must also pass without git, and in an unpacked
/// source archive.
fn git_or_skip(test: &str) -> Option<Command> {
    if Command::new("git").arg("rev-parse").output().is_ok_and(|output| output.status.success()) {
        return Some(Command::new("git"));
    }
    // The harness would hide the output of `eprintln!`.
    writeln!(io::stderr(), "SKIPPED {test}: not a git checkout, or git is missing").expect("stderr is open");
    None
}

/// Returns the first column's cells of the Markdown table whose first column is headed `title`.
fn first_column<'a>(document: &'a str, title: &str) -> impl Iterator<Item = &'a str> {
    let head = format!("| {title} |");
    let lines = document.lines().skip_while(move |line| !line.starts_with(&head)).skip(2);
    let rows = lines.take_while(|line| line.starts_with('|'));
    rows.map(|row| row.split('|').nth(1).expect("each row begins with a bar").trim())
}

struct SourceFile {
    /// Relative to the project directory.
    name: String,
    text: String,
}

impl SourceFile {
    /// Whether a file of `src` has only tests.
    fn is_test(&self) -> bool {
        self.name.ends_with("/tests.rs") || self.name.contains("/tests/")
    }
}

/// Every Rust file below a directory of the project.
fn rust_files(dir: &str) -> Vec<SourceFile> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let mut dirs: Vec<PathBuf> = vec![root.join(dir)];
    let mut files = Vec::new();
    while let Some(dir) = dirs.pop() {
        for entry in fs::read_dir(&dir).expect("the directory is readable") {
            let path = entry.expect("a readable entry").path();
            if path.is_dir() {
                dirs.push(path);
            } else if path.extension().is_some_and(|extension| extension == "rs") {
                let name = path
                    .strip_prefix(root)
                    .expect("each file is below `root`")
                    .to_string_lossy()
                    .into_owned();
                files.push(SourceFile { name, text: fs::read_to_string(&path).expect("sources are UTF-8") });
            }
        }
    }
    assert!(!files.is_empty(), "{dir} has no Rust files");
    files
}

fn leading_word(text: &str) -> String {
    text.chars().take_while(|letter| letter.is_ascii_alphanumeric() || *letter == '_').collect()
}

/// Whether a line contains the word, and not only as a part of a longer one.
fn has_word(line: &str, banned: &str) -> bool {
    let is_part =
        |letter: Option<char>| letter.is_some_and(|letter| letter.is_alphanumeric() || letter == '_');
    line.match_indices(banned).any(|(index, _)| {
        let before = line[..index].chars().next_back();
        let after = line[index + banned.len()..].chars().next();
        let open_end = !banned.ends_with(|last: char| last.is_alphanumeric());
        !is_part(before) && (open_end || !is_part(after))
    })
}
