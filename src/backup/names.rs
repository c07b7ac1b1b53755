//! The names of the objects in a backup. Segment and part numbers have a fixed width, so that their names sort in
//! numeric order. Full backups are stored under the name "base".
//!
//! ```text
//! downloads/NUMBER
//! restored-REVISION
//! timeline-T/log/GROUP/SEGMENT
//! timeline-T/base/SEGMENT/PART
//! timeline-T/base/SEGMENT/manifest
//! timeline-T/base-request-SEGMENT
//! timeline-T/catch-up-SEGMENT
//! ```

/// Number of segments per directory. S3 lists this many names per response, so two requests find the newest segment.
const GROUP_SIZE: u64 = 1000;
const TIMELINE: &str = "timeline-";
const RESTORED: &str = "restored-";
const REQUEST: &str = "base-request-";
const CATCH_UP: &str = "catch-up-";
pub(super) const MANIFEST: &str = "manifest";
pub(super) const DOWNLOADS: &str = "downloads";

pub(super) fn download_record(number: u64) -> String {
    format!("{DOWNLOADS}/{number:010}")
}

pub(super) fn timeline(timeline: u64) -> String {
    format!("{TIMELINE}{timeline}")
}

pub(super) fn request(timeline: u64, segment: u64) -> String {
    format!("{TIMELINE}{timeline}/{REQUEST}{segment:010}")
}

/// Parses the name of a marker object with which an operator requests a full backup. Returns the number of the segment
/// that was the newest at the time of the request.
pub(super) fn requested_after(name: &str) -> Option<u64> {
    number(name.strip_prefix(REQUEST)?)
}

pub(super) fn catch_up(timeline: u64, segment: u64) -> String {
    format!("{TIMELINE}{timeline}/{CATCH_UP}{segment:010}")
}

/// Parses the name of the claim of a catch-up, and returns the number of the segment from which that starts.
pub(super) fn catch_up_after(name: &str) -> Option<u64> {
    number(name.strip_prefix(CATCH_UP)?)
}

pub(super) fn restore_marker(revision: i64) -> String {
    format!("{RESTORED}{revision}")
}

/// Parses the name of the `restored-REVISION` object that records a restore, and returns the revision at which the
/// restored cluster started.
pub(super) fn restore_marker_revision(name: &str) -> Option<u64> {
    number(name.strip_prefix(RESTORED)?)
}

pub(super) fn change_log_dir(timeline: u64) -> String {
    format!("{TIMELINE}{timeline}/log")
}

pub(super) fn group_of(segment: u64) -> u64 {
    segment / GROUP_SIZE
}

pub(super) fn group(timeline: u64, group: u64) -> String {
    format!("{}/{group:07}", change_log_dir(timeline))
}

pub(super) fn segment(timeline: u64, segment: u64) -> String {
    format!("{}/{segment:010}", group(timeline, group_of(segment)))
}

pub(super) fn full_backups_dir(timeline: u64) -> String {
    format!("{TIMELINE}{timeline}/base")
}

/// Returns the directory of a full backup, which is named after the segment at whose end it was taken.
pub(super) fn full_backup_dir(timeline: u64, segment: u64) -> String {
    format!("{}/{segment:010}", full_backups_dir(timeline))
}

pub(super) fn part(timeline: u64, segment: u64, part: u64) -> String {
    format!("{}/{part:06}", full_backup_dir(timeline, segment))
}

pub(super) fn manifest(timeline: u64, segment: u64) -> String {
    format!("{}/{MANIFEST}", full_backup_dir(timeline, segment))
}

/// Returns the numeric names among `names`, in ascending order. Other names are ignored.
pub(super) fn numbers(names: &[String]) -> Vec<u64> {
    sorted(names.iter().filter_map(|name| number(name)))
}

/// Returns the timeline numbers in a listing of the backup's root, in ascending order. Other names are ignored.
pub(super) fn timelines(names: &[String]) -> Vec<u64> {
    sorted(names.iter().filter_map(|name| number(name.strip_prefix(TIMELINE)?)))
}

/// Parses a name that consists of at most 18 digits. The limit ensures that incrementing the number cannot overflow.
pub(super) fn number(name: &str) -> Option<u64> {
    let is_number = name.len() <= 18 && name.bytes().all(|byte| byte.is_ascii_digit());
    name.parse().ok().filter(|_| is_number)
}

fn sorted(numbers: impl Iterator<Item = u64>) -> Vec<u64> {
    let mut numbers: Vec<u64> = numbers.collect();
    numbers.sort_unstable();
    numbers.dedup();
    numbers
}
