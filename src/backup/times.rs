//! Tracks how far the timestamps in a change log can be trusted. A timestamp is *unreliable* if its writer knew that it
//! might be wrong. A *clock regression* is a reliable timestamp that is more than `CLOCK_TOLERANCE` earlier than the
//! preceding one, which means that one of the two clock readings was wrong without its writer noticing.
//!
//! Each segment header lists the clock regressions so far, so a restore finds them without reading the whole change
//! log. Only segments from releases that wrote no such list must be read.
//!
//! A restore to a given time applies all entries before the first reliable timestamp that is later than that time. The
//! restore is rejected if an entry with effects and an unreliable timestamp lies between that reliable timestamp and
//! the previous one, or if the interval between the two overlaps a clock regression.

use serde::{Deserialize, Serialize};

use super::records::RestorePoint;
use super::{Archive, Error, Segment, Timeline};

/// Clocks of healthy members differ by less than this many microseconds.
pub(crate) const CLOCK_TOLERANCE: i64 = 1_000_000;
/// A segment header lists at most this many clock regressions (places where the change log's timestamps jump
/// backwards). Beyond that, the oldest ones are merged.
const MAX_CLOCK_REGRESSIONS: usize = 8;

/// The part of a segment header that describes the reliability of timestamps. The default value applies to segments
/// from releases that did not write it.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct SegmentTimes {
    /// Inclusive raft index ranges of the entries whose timestamps are unreliable.
    #[serde(rename = "unsure")]
    pub unreliable: Vec<(u64, u64)>,
    #[serde(rename = "is_end_unsure")]
    pub is_end_unreliable: bool,
    /// The change log's latest restore point with a reliable timestamp. Set only if the timestamp of the segment's end
    /// is unreliable.
    #[serde(rename = "last_sure")]
    pub last_reliable: Option<RestorePoint>,
    #[serde(rename = "setbacks")]
    pub clock_regressions: Vec<ClockRegression>,
    /// This header's list of clock regressions (backward jumps of timestamps) is complete for all segments after the
    /// one with this number. `None` if the segment's writer kept no such list.
    pub checked_after: Option<u64>,
    /// When the segment was written, in microseconds on a clock that advances only while a member that writes the
    /// backup is running. The retention period is measured on that clock.
    pub running_time: Option<i64>,
}

/// Two consecutive restore points with reliable timestamps, where `after` has an earlier timestamp than `before`.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct ClockRegression {
    pub before: RestorePoint,
    pub after: RestorePoint,
    /// Number of the segment in which the timestamps jump backwards. The next field is that segment's time on the clock
    /// that measures the retention period.
    pub segment: u64,
    pub running_time: i64,
}

impl ClockRegression {
    /// Checks whether this backward jump of timestamps makes any time from `first` to `last` ambiguous, because the
    /// change log passes through that time twice.
    pub fn overlaps(&self, first: i64, last: i64) -> bool {
        first <= self.before.time && self.after.time <= last
    }

    /// Merges two backward jumps of timestamps into one, whose range of ambiguous times covers those of both.
    fn merge(self, newer: Self) -> Self {
        let before = std::cmp::max_by_key(self.before, newer.before, |point| point.time);
        let after = std::cmp::min_by_key(self.after, newer.after, |point| point.time);
        Self { before, after, ..newer }
    }
}

fn is_regression(before: &RestorePoint, after: &RestorePoint) -> bool {
    before.time.saturating_sub(after.time) > CLOCK_TOLERANCE
}

impl SegmentTimes {
    /// Fills in a new segment's list of clock regressions (backward jumps of timestamps) and its last reliably
    /// timestamped restore point. Carries them over from the `previous` segment, and checks the new segment's
    /// `reliable_points` for further regressions.
    pub fn continue_from(
        &mut self,
        previous: Option<&Segment>,
        reliable_points: impl Iterator<Item = RestorePoint>,
    ) {
        let mut last = previous.and_then(Segment::last_reliable);
        let number = previous.map_or(0, |previous| previous.number);
        self.clock_regressions =
            previous.map(|previous| previous.header.times.clock_regressions.clone()).unwrap_or_default();
        self.checked_after =
            previous.and_then(|previous| previous.header.times.checked_after).or(Some(number));
        for after in reliable_points {
            if let Some(before) = last.replace(after).filter(|before| is_regression(before, &after)) {
                let running_time = self.running_time.unwrap_or(after.time);
                self.clock_regressions.push(ClockRegression {
                    before,
                    after,
                    segment: number + 1,
                    running_time,
                });
            }
            if self.clock_regressions.len() > MAX_CLOCK_REGRESSIONS {
                let oldest = self.clock_regressions.remove(0);
                self.clock_regressions[0] = oldest.merge(self.clock_regressions[0]);
            }
        }
        self.last_reliable = last.filter(|_| self.is_end_unreliable);
    }

    /// Checks whether the entry with this raft index has a reliable timestamp.
    pub fn is_reliable(&self, index: u64) -> bool {
        !self.unreliable.iter().any(|(first, last)| (*first..=*last).contains(&index))
    }
}

impl Segment {
    /// Returns the latest restore point with a reliable timestamp in this segment or an earlier one.
    pub fn last_reliable(&self) -> Option<RestorePoint> {
        let times = &self.header.times;
        if times.is_end_unreliable { times.last_reliable } else { Some(self.header.end) }
    }

    /// Returns the segment's time on the timeline's running-time clock, in microseconds. That clock starts at the
    /// wall-clock time, and then advances only while a member runs, by that member's uptime. Ages are measured on it,
    /// so that a wrong system date cannot make objects expire.
    pub fn running_time(&self) -> i64 {
        self.header.times.running_time.unwrap_or(self.header.end.time)
    }
}

impl Archive {
    /// Returns all clock regressions (backward jumps of timestamps) in a timeline. Calls `on_read` for each segment
    /// that has to be read. Defective segments are skipped, because no restore uses them.
    ///
    /// # Errors
    /// The target cannot be accessed.
    pub fn clock_regressions(
        &self,
        timeline: &Timeline,
        on_read: &dyn Fn(),
    ) -> Result<Vec<ClockRegression>, Error> {
        let mut search = RegressionSearch::default();
        let mut next = timeline.head.as_ref().map(|head| head.number);
        while let Some(newest) = next.take() {
            let numbers = (timeline.first_segment..=newest).rev();
            for (number, object) in numbers.clone().zip(self.read_segments(timeline.number, numbers)) {
                on_read();
                // If the entries cannot be decoded, fall back to the segment's header, which needs no encryption key.
                let head = |_| self.segment(timeline.number, number).map(|segment| (segment, Vec::new()));
                let (segment, entries) = match object.or_else(|error| error.into_defect().and_then(head)) {
                    Err(defect) if defect.is_defect() => continue,
                    object => object?,
                };
                search.add(&segment, segment.last_reliable());
                if let Some(checked_after) = segment.header.times.checked_after {
                    search.found.extend(&segment.header.times.clock_regressions);
                    (search.later, next) = (None, Some(checked_after).filter(|earlier| *earlier < number));
                    break;
                }
                entries.iter().rev().for_each(|(after, _)| search.add(&segment, Some(*after)));
            }
        }
        Ok(search.found)
    }
}

/// Detects clock regressions in a sequence of reliably timestamped restore points, which must be added newest first.
#[derive(Default)]
struct RegressionSearch {
    later: Option<RestorePoint>,
    found: Vec<ClockRegression>,
}

impl RegressionSearch {
    fn add(&mut self, segment: &Segment, point: Option<RestorePoint>) {
        let Some(before) = point else { return };
        if let Some(after) = self.later.replace(before).filter(|after| is_regression(&before, after)) {
            let (segment, running_time) = (segment.number, segment.running_time());
            self.found.push(ClockRegression { before, after, segment, running_time });
        }
    }
}
