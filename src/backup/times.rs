//! How far the times of a log can be trusted. A time is *unsure* if its writer knew that it may be wrong. A *setback*
//! is a sure time that is earlier than the one before it, so one of two clocks was wrong without knowing it.
//!
//! Each segment lists the setbacks so far, so a restore learns of them without reading the whole log. Only segments of
//! a release that wrote no such list must be read.
//!
//! A restore to a time takes all entries before the first sure time that is later. It refuses if an unsure entry with
//! effects lies between that sure time and the previous one, or if that interval overlaps a setback. A step back within
//! `CLOCK_TOLERANCE` is no setback.

use serde::{Deserialize, Serialize};

use super::records::RestorePoint;
use super::{Archive, Error, Segment, Timeline};

/// Clocks of healthy members differ by less than this many microseconds.
pub(crate) const CLOCK_TOLERANCE: i64 = 1_000_000;
/// The head of a segment lists at most this many setbacks. Older ones are joined.
const MAX_CLOCK_REGRESSIONS: usize = 8;

/// A part of the head of a segment. The default describes a segment that has no such part.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct SegmentTimes {
    /// The first and the last index of each series of entries with unsure times.
    #[serde(rename = "unsure")]
    pub unreliable: Vec<(u64, u64)>,
    #[serde(rename = "is_end_unsure")]
    pub is_end_unreliable: bool,
    /// The newest sure moment of the log, if the end is none.
    #[serde(rename = "last_sure")]
    pub last_reliable: Option<RestorePoint>,
    #[serde(rename = "setbacks")]
    pub clock_regressions: Vec<ClockRegression>,
    /// `setbacks` has all of the segments after this one.
    pub checked_after: Option<u64>,
    /// See `Segment::running_time`.
    pub running_time: Option<i64>,
}

/// Two sure moments that follow each other, of which `after` has the earlier time.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
#[serde(expecting = "struct Setback")]
pub(crate) struct ClockRegression {
    pub before: RestorePoint,
    pub after: RestorePoint,
    /// The segment of `after`, and its running time.
    pub segment: u64,
    pub running_time: i64,
}

impl ClockRegression {
    /// Whether the log passes twice through any time from `first` to `last`.
    pub fn overlaps(&self, first: i64, last: i64) -> bool {
        first <= self.before.time && self.after.time <= last
    }

    /// A setback that touches all times that either one does.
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
    /// Continues the times of `previous` with the sure moments of the next segment.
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

    /// Whether the entry with this index has a sure time.
    pub fn is_reliable(&self, index: u64) -> bool {
        !self.unreliable.iter().any(|(first, last)| (*first..=*last).contains(&index))
    }
}

impl Segment {
    /// The newest sure moment of this segment and those before it.
    pub fn last_reliable(&self) -> Option<RestorePoint> {
        let times = &self.header.times;
        if times.is_end_unreliable { times.last_reliable } else { Some(self.header.end) }
    }

    /// A clock of the timeline, in microseconds. It begins at the time of day, and then advances only while a member
    /// runs, by that member's uptime. Ages are measured by it, so a wrong date cannot make an object old.
    pub fn running_time(&self) -> i64 {
        self.header.times.running_time.unwrap_or(self.header.end.time)
    }
}

impl Archive {
    /// All setbacks of a timeline. `read` is called for each segment that must be read. Segments with a flaw are left
    /// out, because they take no part in any restore.
    ///
    /// # Errors
    /// Those of the target.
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
                // The head can be read without the key.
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

/// Takes sure moments from the newest to the oldest.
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
