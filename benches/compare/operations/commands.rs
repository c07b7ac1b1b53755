//! Runs the commands and proxies of either server.

use std::fs::{self, File};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use rustix::process::{Pid, WaitId, WaitIdOptions, waitid};

use super::Outcome;
use super::meter::{self, Usage};
use crate::launch::Process;
use crate::servers::Kind;
use crate::usage;

const POLL_INTERVAL: Duration = Duration::from_millis(1);

/// Runs the space-separated `line` in `dir`. For etcd, `ctl` and `utl` are the programs beside `binary`. With `until`,
/// the command is killed once it has printed a text that many times.
pub async fn run(
    (kind, binary): (Kind, &str),
    line: &str,
    dir: &Path,
    until: Option<(usize, &str)>,
) -> Outcome<Usage> {
    let mut words = line.split(' ');
    let mut command = match kind {
        Kind::Etcd => Command::new(format!("{binary}{}", words.next().unwrap_or_default())),
        _ => Command::new(binary),
    };
    let (output, errors) = (dir.join("stdout"), dir.join("stderr"));
    command.args(words).current_dir(dir).stdin(Stdio::null());
    let mut process = Process(command.stdout(File::create(&output)?).stderr(File::create(&errors)?).spawn()?);
    let mut peak_mib = 0.0;
    // The process is not reaped yet, so that its CPU time stays readable. Its memory is readable only while it runs.
    let has_exited = WaitIdOptions::EXITED | WaitIdOptions::NOHANG | WaitIdOptions::NOWAIT;
    while waitid(WaitId::Pid(Pid::from_child(&process.0)), has_exited)?.is_none() {
        peak_mib = usage::memory_mib(process.id()).map_or(peak_mib, |(_, peak)| peak);
        if let Some((count, text)) = until
            && String::from_utf8_lossy(&fs::read(&output)?).matches(text).count() >= count
        {
            return Ok(Usage { cpu: meter::cpu_time(process.id())?, peak_mib });
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    let cpu = meter::cpu_time(process.id())?;
    match process.0.wait()? {
        status if status.success() && until.is_none() => Ok(Usage { cpu, peak_mib }),
        status => Err(format!("{line}: {status}: {}", fs::read_to_string(errors)?).into()),
    }
}
