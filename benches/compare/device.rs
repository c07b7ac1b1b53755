//! Counts the bytes that reach the block device of `$TMPDIR`. The count includes the filesystem's metadata and journal,
//! and the writes of all other processes.

use std::fs::File;
use std::time::Duration;

/// The unit of the kernel's statistics, whatever the sector size of the device.
const SECTOR_BYTES: u64 = 512;
const WRITTEN_SECTORS_FIELD: usize = 6;
const QUIET_TIME: Duration = Duration::from_secs(3);
const MAX_QUIET_BYTES: u64 = 192 << 10;
/// How often to check for a quiet device, so that a brief burst of writes between two rounds does not abort a long run.
const QUIET_ATTEMPTS: usize = 40;
const ADVICE: &str = "put $TMPDIR on a dedicated volume; see benches/results/README.md#disk-writes";

/// Syncs the filesystem of `$TMPDIR`, and returns the total bytes written to its block device.
///
/// # Errors
/// The filesystem has no block device of its own, as with overlayfs or Btrfs.
pub fn written_bytes() -> Result<u64, String> {
    let directory = File::open(std::env::temp_dir()).map_err(|error| format!("$TMPDIR: {error}"))?;
    let status = rustix::fs::syncfs(&directory).and_then(|()| rustix::fs::fstat(&directory));
    let device = status.map_err(|error| format!("$TMPDIR: {error}"))?.st_dev;
    let path = format!("/sys/dev/block/{}:{}/stat", rustix::fs::major(device), rustix::fs::minor(device));
    let text = std::fs::read_to_string(&path).map_err(|error| format!("{path}: {error}: {ADVICE}"))?;
    let sectors = text.split_whitespace().nth(WRITTEN_SECTORS_FIELD).unwrap_or_default();
    Ok(sectors.parse::<u64>().map_err(|error| format!("{path}: {error}"))? * SECTOR_BYTES)
}

/// Waits until nothing else writes to the device. Call it while no server runs.
///
/// # Errors
/// The device stays busy, or its writes cannot be counted.
pub async fn check_quiet() -> Result<(), String> {
    for _ in 0..QUIET_ATTEMPTS {
        let before = written_bytes()?;
        tokio::time::sleep(QUIET_TIME).await;
        if written_bytes()? - before <= MAX_QUIET_BYTES {
            return Ok(());
        }
    }
    Err(format!("other processes are writing to the measured disk: {ADVICE}"))
}
