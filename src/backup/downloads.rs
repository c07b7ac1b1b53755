//! Records the snapshot downloads of `decklog backup follow` in the backup target. A download is expensive for etcd,
//! and the command has no other state, so only these records can keep a crash loop from causing a series of downloads.
//!
//! A record is a numbered object that contains `DownloadRecord` as plain JSON. Only the newest one counts. No restore
//! reads the records, so they can be deleted at any time.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::{Archive, Error, names, object};

/// The pause after a download is this many times its duration.
const PAUSE_FACTOR: u32 = 10;
const MIN_PAUSE: Duration = Duration::from_secs(5);
/// Repeated failures double the pause between downloads up to this limit.
const MAX_BACKOFF: Duration = Duration::from_hours(6);

/// The latest attempt to download a snapshot. The default value means that there has been none.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(crate) struct DownloadRecord {
    #[serde(skip)]
    pub number: u64,
    /// When the download ended, or started if it has not ended, in microseconds since 1970.
    pub time: i64,
    /// How long the download took, or an estimate if it has not ended.
    pub duration_millis: u64,
    /// The size of the source's database.
    pub bytes: u64,
    /// The number of downloads that were started since one last resulted in a full backup.
    pub attempts: u32,
}

impl DownloadRecord {
    /// Returns how long the next download must still wait at the wall-clock time `now`.
    pub fn remaining_pause(&self, now: i64) -> Duration {
        let pause = Duration::from_millis(self.duration_millis).saturating_mul(PAUSE_FACTOR).max(MIN_PAUSE);
        let backoff = pause.saturating_mul(2_u32.saturating_pow(self.attempts.saturating_sub(1)));
        // A wrong clock may have dated the record far in the future, which must not block full backups until then.
        let age = Duration::from_micros(now.abs_diff(self.time));
        pause.max(backoff.min(MAX_BACKOFF)).saturating_sub(age)
    }
}

impl Archive {
    /// Reads the newest download record. A damaged record demands no pause, and is replaced by the next one.
    pub fn last_download(&self) -> Result<DownloadRecord, Error> {
        let Some(number) = self.list_numbers(names::DOWNLOADS)?.pop() else {
            return Ok(DownloadRecord::default());
        };
        let name = names::download_record(number);
        let record = object::decode(&name, &self.target.get(&name)?).unwrap_or_else(|error| {
            tracing::warn!(%error, "ignoring the record of the last snapshot download");
            DownloadRecord::default()
        });
        Ok(DownloadRecord { number, ..record })
    }

    /// Stores `record` under the next number, and deletes the older records.
    ///
    /// # Errors
    /// `Exists` if another process has stored a record since this one was read.
    pub fn record_download(&self, record: &mut DownloadRecord) -> Result<(), Error> {
        record.number += 1;
        let json = serde_json::to_vec(record).expect("a record has only numbers");
        self.target.create(&names::download_record(record.number), json.into())?;
        // A target that forbids deletions can still accept a backup, and pruning already reports that condition.
        if let Err(error) = self.remove_before(names::DOWNLOADS, names::number, record.number) {
            tracing::debug!(%error, "cannot remove old download records");
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: i64 = 1_000_000;
    const RECORD: DownloadRecord = DownloadRecord {
        number: 0,
        time: 1_800_000_000 * SECOND,
        duration_millis: 3000,
        bytes: 4096,
        attempts: 1,
    };

    #[test]
    fn the_stored_format_is_stable() {
        let stored = r#"{"time":1800000000000000,"duration_millis":3000,"bytes":4096,"attempts":1}"#;
        crate::tests::golden::assert_round_trip(&RECORD, stored);
    }

    #[test]
    fn the_pause_doubles_with_each_failure_up_to_a_limit() {
        let pause = |attempts| DownloadRecord { attempts, ..RECORD }.remaining_pause(RECORD.time).as_secs();
        assert_eq!([0, 1, 2, 3, u32::MAX].map(pause), [30, 30, 60, 120, 6 * 3600]);
    }

    #[test]
    fn the_pause_ends_even_if_the_clock_was_wrong() {
        let pause = |seconds: i64| RECORD.remaining_pause(RECORD.time + seconds * SECOND).as_secs();
        assert_eq!([10, 30, -1, -86_400].map(pause), [20, 0, 29, 0]);
    }
}
