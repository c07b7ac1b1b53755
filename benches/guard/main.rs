//! Guards the hot paths: valgrind counts their instructions, and a committed baseline limits them. Unlike times, counts
//! do not depend on the load of the machine. docs/internals/testing.md explains what to do after a failure.
//!
//! The benchmark uses the cargo profile of the gate's tests, so that nothing is built twice. The counts reveal a worse
//! algorithm, and extra copies and allocations. They miss regressions in fully optimized code, waiting, system calls,
//! and sled's writes.
//!
//! ```sh
//! guard() { cargo --config .cargo/optimized.toml test --bench guard -- "$@"; }
//! guard                       # compares the counts with the baseline
//! guard --write               # updates the baseline
//! guard --profile apply-put   # shows where one case spends its instructions
//! guard --whole-put BINARY    # counts an end-to-end put and get in another build
//! guard --counts BINARY       # prints all counts; `.ci/nightly linking` compares those of two builds
//! ```

mod cases;
mod counter;
#[expect(dead_code, reason = "the tests use the rest")]
#[path = "../../tests/support/launch.rs"]
mod launch;
#[path = "../../tests/support/ports.rs"]
mod ports;
mod valgrind;
mod whole_call;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};

use counter::Counter;
use decklog::internal::baseline::{Baseline, Count};

/// The flags with which this binary reruns itself under valgrind. `ALL` is followed by a directory, and `ONLY` by a
/// case name and a directory.
const ALL: &str = "--count-all";
const ONLY: &str = "--count-only";

fn main() -> ExitCode {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let done = match args.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        [ALL, directory] => {
            cases::run(&Counter::All, Path::new(directory));
            Ok(())
        }
        [ONLY, case, directory] => {
            cases::run(&Counter::Only(case.to_owned()), Path::new(directory));
            Ok(())
        }
        [] => compare(),
        ["--write"] => write(),
        ["--profile", case] => profile(case),
        ["--whole-put", binary] => whole_call::count(Path::new(binary)).map(|counts| print(&counts)),
        ["--counts", binary] => counts_with(Path::new(binary)).map(|counts| print(&counts)),
        _ => Err(format!(
            "unknown arguments {args:?}: use --write, --profile CASE, --whole-put PROGRAM or --counts PROGRAM"
        )),
    };
    match done {
        Ok(()) => ExitCode::SUCCESS,
        Err(reason) => {
            eprintln!("guard: {reason}");
            ExitCode::FAILURE
        }
    }
}

fn print(counts: &[Count]) {
    counts.iter().for_each(|count| println!("{} {}", count.case, count.instructions));
}

/// Each architecture has its own baseline.
fn baseline_path() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("benches/guard/{}.txt", std::env::consts::ARCH))
}

fn compare() -> Result<(), String> {
    let path = baseline_path();
    if !path.exists() {
        println!(
            "SKIPPED guard: {} does not exist; `cargo test --bench guard -- --write` creates it",
            path.display()
        );
        return Ok(());
    }
    let text = fs::read_to_string(&path).map_err(|error| format!("{}: {error}", path.display()))?;
    let baseline = Baseline::parse(&text)?;
    let verdict = baseline.compare(&counts()?);
    verdict.lines.iter().for_each(|line| println!("{line}"));
    let compiler = compiler()?;
    if compiler != baseline.compiler {
        println!("the baseline was written with {}, but this is {compiler}", baseline.compiler);
    }
    verdict.outcome()
}

fn write() -> Result<(), String> {
    let text = Baseline { compiler: compiler()?, counts: counts()? }.text();
    let path = baseline_path();
    fs::write(&path, &text).map_err(|error| format!("{}: {error}", path.display()))?;
    println!("{text}written to {}", path.display());
    Ok(())
}

fn profile(case: &str) -> Result<(), String> {
    let directory = directory()?;
    let out = Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("callgrind.{case}"));
    if !valgrind::profile(&out, &[ONLY, case], directory.path())? {
        return Err(format!("there is no case {case}"));
    }
    println!("callgrind_annotate --auto=no --inclusive=yes {}", out.display());
    Ok(())
}

fn counts() -> Result<Vec<Count>, String> {
    if !cfg!(debug_assertions) || env!("DECKLOG_OPT_LEVEL") != "1" {
        return Err("the baseline needs the profile of the gate: cargo --config .cargo/optimized.toml test --bench guard".to_owned());
    }
    counts_with(Path::new(env!("CARGO_BIN_EXE_decklog")))
}

/// Counts the cases in this binary, and the end-to-end calls in the binary `server`.
fn counts_with(server: &Path) -> Result<Vec<Count>, String> {
    let mut counts = valgrind::count(&[ALL], directory()?.path())?;
    counts.extend(whole_call::count(server)?);
    Ok(counts)
}

fn directory() -> Result<tempfile::TempDir, String> {
    tempfile::tempdir().map_err(|error| format!("cannot create a temporary directory: {error}"))
}

fn compiler() -> Result<String, String> {
    let output = Command::new("rustc").arg("--version").output();
    let output = output.map_err(|error| format!("cannot run rustc --version: {error}"))?;
    Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
}
