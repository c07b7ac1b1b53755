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

use super::records::Moment;
use super::{Archive, Error, Segment, Timeline};

/// Clocks of healthy members differ by less than this many microseconds.
pub(crate) const CLOCK_TOLERANCE: i64 = 1_000_000;
/// The head of a segment lists at most this many setbacks. Older ones are joined.
const MAX_SETBACKS: usize = 8;

/// A part of the head of a segment. The default describes a segment that has no such part.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct SegmentTimes {
    /// The first and the last index of each series of entries with unsure times.
    pub unsure: Vec<(u64, u64)>,
    pub is_end_unsure: bool,
    /// The newest sure moment of the log, if the end is none.
    pub last_sure: Option<Moment>,
    pub setbacks: Vec<Setback>,
    /// `setbacks` has all of the segments after this one.
    pub checked_after: Option<u64>,
    /// See `Segment::running_time`.
    pub running_time: Option<i64>,
}

/// Two sure moments that follow each other, of which `after` has the earlier time.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Setback {
    pub before: Moment,
    pub after: Moment,
    /// The segment of `after`, and its running time.
    pub segment: u64,
    pub running_time: i64,
}

impl Setback {
    /// Whether the log passes twice through any time from `first` to `last`.
    pub fn touches(&self, first: i64, last: i64) -> bool {
        first <= self.before.time && self.after.time <= last
    }

    /// A setback that touches all times that either one does.
    fn join(self, newer: Self) -> Self {
        let before = std::cmp::max_by_key(self.before, newer.before, |moment| moment.time);
        let after = std::cmp::min_by_key(self.after, newer.after, |moment| moment.time);
        Self { before, after, ..newer }
    }
}

fn is_set_back(before: &Moment, after: &Moment) -> bool {
    before.time.saturating_sub(after.time) > CLOCK_TOLERANCE
}

impl SegmentTimes {
    /// Continues the times of `previous` with the sure moments of the next segment.
    pub fn follow(&mut self, previous: Option<&Segment>, sure: impl Iterator<Item = Moment>) {
        let mut last = previous.and_then(Segment::last_sure);
        let number = previous.map_or(0, |previous| previous.number);
        self.setbacks = previous.map(|previous| previous.header.times.setbacks.clone()).unwrap_or_default();
        self.checked_after =
            previous.and_then(|previous| previous.header.times.checked_after).or(Some(number));
        for after in sure {
            if let Some(before) = last.replace(after).filter(|before| is_set_back(before, &after)) {
                let running_time = self.running_time.unwrap_or(after.time);
                self.setbacks.push(Setback { before, after, segment: number + 1, running_time });
            }
            if self.setbacks.len() > MAX_SETBACKS {
                let oldest = self.setbacks.remove(0);
                self.setbacks[0] = oldest.join(self.setbacks[0]);
            }
        }
        self.last_sure = last.filter(|_| self.is_end_unsure);
    }

    /// Whether the entry with this index has a sure time.
    pub fn is_sure(&self, index: u64) -> bool {
        !self.unsure.iter().any(|(first, last)| (*first..=*last).contains(&index))
    }
}

impl Segment {
    /// The newest sure moment of this segment and those before it.
    pub fn last_sure(&self) -> Option<Moment> {
        let times = &self.header.times;
        if times.is_end_unsure { times.last_sure } else { Some(self.header.end) }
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
    pub fn setbacks(&self, timeline: &Timeline, read: &dyn Fn()) -> Result<Vec<Setback>, Error> {
        let mut search = SetbackSearch::default();
        let mut next = timeline.head.as_ref().map(|head| head.number);
        while let Some(newest) = next.take() {
            let numbers = (timeline.first..=newest).rev();
            for (number, object) in numbers.clone().zip(self.read_segments(timeline.number, numbers)) {
                read();
                // The head can be read without the key.
                let head = |_| self.segment(timeline.number, number).map(|segment| (segment, Vec::new()));
                let (segment, entries) = match object.or_else(|error| error.into_flaw().and_then(head)) {
                    Err(flaw) if flaw.is_flaw() => continue,
                    object => object?,
                };
                search.add(&segment, segment.last_sure());
                if let Some(checked_after) = segment.header.times.checked_after {
                    search.found.extend(&segment.header.times.setbacks);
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
struct SetbackSearch {
    later: Option<Moment>,
    found: Vec<Setback>,
}

impl SetbackSearch {
    fn add(&mut self, segment: &Segment, moment: Option<Moment>) {
        let Some(before) = moment else { return };
        if let Some(after) = self.later.replace(before).filter(|after| is_set_back(&before, after)) {
            let (segment, running_time) = (segment.number, segment.running_time());
            self.found.push(Setback { before, after, segment, running_time });
        }
    }
}
