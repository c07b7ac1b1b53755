//! Log rotation: renames full log files, and compresses or deletes old ones. File names and retention rules follow
//! lumberjack, the library that etcd uses: `etcd.log` becomes `etcd-2026-01-31T23-59-59.999.log`. Existing rotation
//! crates name their files differently.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::mpsc::{SyncSender, sync_channel};
use std::thread::Builder;

use flate2::Compression;
use flate2::write::GzEncoder;
use jiff::civil::DateTime;
use jiff::tz::TimeZone;
use jiff::{SignedDuration, Timestamp};

use crate::config::RotationConfig;

const TIME_FORMAT: &str = "%Y-%m-%dT%H-%M-%S%.3f";
const COMPRESSED: &str = ".gz";

/// Rotates one log file, and cleans up its old files in the background.
pub struct Rotation {
    files: OldFiles,
    /// Wakes the cleanup thread. Cleanup has its own thread because compression takes seconds, and log lines must not
    /// wait for it.
    wake: SyncSender<()>,
}

#[derive(Clone)]
struct OldFiles {
    /// The path of the active log file.
    path: PathBuf,
    /// The part of a rotated file's name before the timestamp. `extension` follows the timestamp.
    prefix: String,
    extension: String,
    config: RotationConfig,
}

impl Rotation {
    /// Spawns the cleanup thread, which first cleans up the files that earlier runs left.
    pub(super) fn start(path: &Path, config: RotationConfig) -> io::Result<Self> {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        let (stem, extension) = name.split_at(name.rfind('.').unwrap_or(name.len()));
        let (prefix, extension) = (format!("{stem}-"), extension.to_owned());
        let files = OldFiles { path: std::path::absolute(path)?, prefix, extension, config };
        let ((wake, woken), thread_files) = (sync_channel(1), files.clone());
        Builder::new().name("log-rotation".to_owned()).spawn(move || {
            for () in std::iter::once(()).chain(woken) {
                if let Err(error) = thread_files.clean_up() {
                    tracing::warn!(file = %thread_files.path.display(), %error, "cannot clean up rotated log files");
                }
            }
        })?;
        Ok(Self { files, wake })
    }

    pub(super) fn max_bytes(&self) -> u64 {
        self.files.config.max_bytes
    }

    /// Renames the active log file to a timestamped name, and returns its permission bits.
    pub(super) fn move_aside(&self) -> io::Result<u32> {
        let metadata = fs::symlink_metadata(&self.files.path)?;
        if !metadata.is_file() {
            return Err(io::Error::other("it is a link, a pipe or a device; specify a regular file"));
        }
        let mut time = self.files.now();
        while ["", COMPRESSED].iter().any(|suffix| self.files.path_at(time, suffix).exists()) {
            time += SignedDuration::from_millis(1);
        }
        fs::rename(&self.files.path, self.files.path_at(time, ""))?;
        Ok(metadata.mode() & 0o777)
    }

    /// Wakes the cleanup thread, without waiting for the cleanup.
    pub(super) fn clean_up(&self) {
        // If the channel is full, a wake-up is already pending.
        self.wake.try_send(()).unwrap_or_default();
    }
}

impl OldFiles {
    fn now(&self) -> DateTime {
        let zone = if self.config.is_local_time { TimeZone::system() } else { TimeZone::UTC };
        zone.to_datetime(Timestamp::now())
    }

    fn path_at(&self, time: DateTime, suffix: &str) -> PathBuf {
        let Self { prefix, extension, .. } = self;
        self.path.with_file_name(format!("{prefix}{}{extension}{suffix}", time.strftime(TIME_FORMAT)))
    }

    /// Returns the timestamps of the rotated files, newest first.
    fn times(&self) -> io::Result<Vec<DateTime>> {
        let mut times = Vec::new();
        for entry in fs::read_dir(self.path.parent().unwrap_or(&self.path))? {
            let name = entry?.file_name().to_string_lossy().into_owned();
            let time = [COMPRESSED, ""].iter().find_map(|suffix| {
                let time = name.strip_prefix(&self.prefix)?.strip_suffix(suffix)?;
                DateTime::strptime(TIME_FORMAT, time.strip_suffix(&self.extension)?).ok()
            });
            times.extend(time);
        }
        times.sort_unstable_by(|one, other| other.cmp(one));
        times.dedup();
        Ok(times)
    }

    fn clean_up(&self) -> io::Result<()> {
        let (RotationConfig { max_days, max_files, compresses, .. }, now) = (self.config, self.now());
        let mut result = Ok(());
        // Process the oldest files first, so that deletions free space before compression needs it.
        for (newer, time) in self.times()?.into_iter().enumerate().rev() {
            let is_old =
                u64::try_from(now.duration_since(time).as_hours() / 24).is_ok_and(|days| days >= max_days);
            let (plain, compressed) = (self.path_at(time, ""), self.path_at(time, COMPRESSED));
            if (max_files > 0 && newer as u64 >= max_files) || (max_days > 0 && is_old) {
                for path in [plain, compressed].iter().filter(|path| path.exists()) {
                    result = result.and(fs::remove_file(path));
                }
            } else if compresses && plain.exists() {
                result = result.and(compress(&plain, &compressed));
            }
        }
        result
    }
}

/// Compresses a rotated file. The uncompressed file is deleted last, so after a crash the next startup compresses it
/// again.
fn compress(plain: &Path, compressed: &Path) -> io::Result<()> {
    let mut source = File::open(plain)?;
    let mode = source.metadata()?.mode() & 0o777;
    let target = File::options().write(true).create(true).truncate(true).mode(mode).open(compressed)?;
    let mut encoder = GzEncoder::new(target, Compression::default());
    let written = io::copy(&mut source, &mut encoder).and_then(|_| encoder.finish()?.sync_all());
    fs::remove_file(if written.is_ok() { plain } else { compressed })?;
    written
}
