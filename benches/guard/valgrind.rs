//! Reruns the benchmark binary under valgrind's callgrind, and reads the instruction counts.

use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};

use decklog::internal::baseline::Count;

/// Environment variables that make the counts reproducible across machines and runs. No other variable except PATH is
/// passed on.
const ENVIRONMENT: [(&str, &str); 2] = [
    // Stops glibc from choosing its copy and compare routines by CPU model. The remaining instructions exist on every
    // x86-64.
    (
        "GLIBC_TUNABLES",
        "glibc.cpu.hwcaps=-AVX2,-AVX_Fast_Unaligned_Load,-AVX512F,-AVX512VL,-ERMS,-FSRM,-SSE4_1,-SSE4_2,-SSSE3",
    ),
    // Stops the allocator from returning memory to the system on a timer.
    ("MIMALLOC_PURGE_DELAY", "-1"),
];

/// Runs the benchmark binary under valgrind, with `arguments` and a work directory. Returns one count for each line
/// that it prints.
///
/// # Errors
/// Valgrind is missing, or a case fails.
pub fn count(arguments: &[&str], directory: &Path) -> Result<Vec<Count>, String> {
    let out = directory.join("counts");
    let printed = run(&["--dump-after=*guard_case*", "--combine-dumps=yes"], &out, arguments, directory)?;
    let counted = fs::read_to_string(&out).map_err(|error| format!("{}: {error}", out.display()))?;
    let totals = totals(&counted)?;
    let cases: Vec<&str> = printed.lines().collect();
    if totals.len() != cases.len() {
        return Err(format!("{} cases, but valgrind has {} counts", cases.len(), totals.len()));
    }
    cases.iter().zip(totals).map(|(case, total)| count_of_case(case, total)).collect()
}

/// Writes the input of `callgrind_annotate` to `out`. Returns whether anything was counted.
///
/// # Errors
/// Valgrind is missing, or a case fails.
pub fn profile(out: &Path, arguments: &[&str], directory: &Path) -> Result<bool, String> {
    Ok(!run(&[], out, arguments, directory)?.is_empty())
}

/// Returns a valgrind command that writes its counts to `out`. The caller adds further options and the binary.
pub fn command(out: &Path) -> Command {
    let mut command = Command::new("valgrind");
    command.args(["--tool=callgrind", "--quiet"]).arg(format!("--callgrind-out-file={}", out.display()));
    command.env_clear().envs(ENVIRONMENT).envs(std::env::var_os("PATH").map(|path| ("PATH", path)));
    command.stderr(Stdio::inherit());
    command
}

fn run(options: &[&str], out: &Path, arguments: &[&str], directory: &Path) -> Result<String, String> {
    let binary = std::env::current_exe().map_err(|error| format!("cannot find this program: {error}"))?;
    let output = command(out)
        .arg("--toggle-collect=*guard_counted*")
        .args(options)
        .arg(binary)
        .args(arguments)
        .arg(directory.join("data"))
        .output()
        .map_err(|error| format!("cannot start valgrind (Debian package `valgrind`): {error}"))?;
    if !output.status.success() {
        return Err(format!("the cases fail under valgrind: {}", output.status));
    }
    String::from_utf8(output.stdout).map_err(|error| format!("the output of the cases is not UTF-8: {error}"))
}

/// Returns the total of each part that `--dump-after` wrote to callgrind's output. The last part is written at process
/// exit, and is skipped.
fn totals(counted: &str) -> Result<Vec<u64>, String> {
    let parts = counted.split("\npart: ").filter(|part| part.contains("\ndesc: Trigger: --dump-after"));
    let total = |part: &str| {
        let total = part.lines().find_map(|line| line.strip_prefix("totals: "));
        let total = total.ok_or("a part of valgrind's file has no sum")?;
        total.trim().parse().map_err(|error| format!("invalid sum {total} in valgrind's file: {error}"))
    };
    parts.map(total).collect()
}

/// Computes the instructions per operation. `line` holds the name of the case and its number of operations.
fn count_of_case(line: &str, total: u64) -> Result<Count, String> {
    let (case, operations) = line.split_once(' ').ok_or_else(|| format!("invalid line of a case: {line}"))?;
    let operations: u64 =
        operations.parse().map_err(|error| format!("invalid line of a case: {line}: {error}"))?;
    Ok(Count { case: case.to_owned(), instructions: total / operations })
}
