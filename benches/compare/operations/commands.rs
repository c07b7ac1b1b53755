//! Runs the commands and proxies of either server.

use std::fs::{self, File};
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use rustix::process::{Pid, WaitId, WaitIdOptions, waitid};

use super::Outcome;
use super::meter::{self, Usage};
use crate::launch::Process;
use crate::servers::Kind;
use crate::usage;

const POLL_INTERVAL: Duration = Duration::from_millis(1);

/// Runs the space-separated `line` in `dir`. For etcd, `ctl` and `utl` are the programs beside `binary`. The standard
/// input is any text after ` <<<`, or the file named after ` <`. With `until`, the command is killed once it has printed
/// a text that many times.
pub async fn run(
    (kind, binary): (Kind, &str),
    line: &str,
    dir: &Path,
    until: Option<(usize, &str)>,
) -> Outcome<Usage> {
    let (line, input) = line.split_once(" <<<").unwrap_or((line, ""));
    fs::write(dir.join("input"), input)?;
    let (line, input_file) = line.split_once(" <").unwrap_or((line, "input"));
    let mut words = line.split(' ');
    let mut command = match kind {
        Kind::Etcd => Command::new(format!("{binary}{}", words.next().unwrap_or_default())),
        _ => Command::new(binary),
    };
    let output_path = dir.join("output");
    let output = File::create(&output_path)?;
    let printed = || fs::read(&output_path).map(|bytes| String::from_utf8_lossy(&bytes).into_owned());
    command.args(words).current_dir(dir).stdin(File::open(dir.join(input_file))?);
    let mut process = Process(command.stdout(output.try_clone()?).stderr(output).spawn()?);
    let mut peak_mib = 0.0;
    // The process is not reaped yet, so that its CPU time stays readable. Its memory is readable only while it runs.
    let has_exited = WaitIdOptions::EXITED | WaitIdOptions::NOHANG | WaitIdOptions::NOWAIT;
    while waitid(WaitId::Pid(Pid::from_child(&process.0)), has_exited)?.is_none() {
        peak_mib = usage::memory_mib(process.id()).map_or(peak_mib, |(_, peak)| peak);
        if let Some((count, text)) = until
            && printed()?.matches(text).count() >= count
        {
            return Ok(Usage { cpu: meter::cpu_time(process.id())?, peak_mib });
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    let cpu = meter::cpu_time(process.id())?;
    match process.0.wait()? {
        status if status.success() && until.is_none() => Ok(Usage { cpu, peak_mib }),
        status => Err(format!("{line}: {status}: {}", printed()?.lines().last().unwrap_or_default()).into()),
    }
}
