//! Builds the header of a change log segment: its link to the previous segment, the origin of its timeline, and which
//! of its timestamps are reliable.

use super::{Goal, SegmentAppender};
use crate::backup::{Segment, SegmentHeader, SegmentTimes, TimelineEnd, TimelineOrigin};
use crate::cluster::backup_writer::buffer::SegmentEntries;
use crate::cluster::backup_writer::timeline_match::Continuation;
use crate::cluster::backup_writer::{Error, micros};

impl SegmentAppender {
    pub(super) fn header(
        &self,
        continuation: &Continuation,
        run: u64,
        entries: &SegmentEntries,
        goal: Goal,
    ) -> Result<SegmentHeader, Error> {
        let previous = continuation.previous();
        let bytes: usize = entries.chunks.iter().map(|chunk| chunk.len()).sum();
        let entries_in = previous.map(|segment| segment.header.entries_in.unwrap_or(segment.number));
        Ok(SegmentHeader {
            cluster: self.cluster.clone(),
            run,
            previous: previous.map(|segment| segment.digest.clone()),
            end: entries.end,
            log_bytes: previous.map_or(0, |segment| segment.header.log_bytes).saturating_add(bytes as u64),
            author: self.recorder.host.author(),
            source: self.recorder.host.source_state(),
            entries_in: entries_in.filter(|_| bytes == 0),
            times: self.times(previous, entries, goal)?,
            origin: previous.map_or_else(
                || Some(self.origin(continuation.ancestor())),
                |segment| segment.header.origin.clone(),
            ),
        })
    }

    fn origin(&self, ancestor: Option<&Segment>) -> TimelineOrigin {
        let mut replaces: Vec<_> =
            self.lineage.replaces.iter().map(|end| TimelineEnd { key: None, ..*end }).collect();
        if let Some(head) = ancestor {
            replaces.extend(head.header.origin.iter().flat_map(|origin| &origin.replaces));
            replaces.push(TimelineEnd {
                timeline: head.timeline,
                cluster: head.cluster(),
                segment: head.number,
                key: None,
            });
        }
        TimelineOrigin {
            initial_cluster_hash: self.lineage.initial_cluster_hash,
            replaces,
            is_from_copy: self.lineage.is_copy,
        }
    }

    fn times(
        &self,
        previous: Option<&Segment>,
        entries: &SegmentEntries,
        goal: Goal,
    ) -> Result<SegmentTimes, Error> {
        let running_time = previous.map_or(entries.end.time, |segment| self.running_time(segment));
        let entry_times = SegmentTimes { unreliable: entries.unreliable.clone(), ..SegmentTimes::default() };
        let is_end_reliable = if entries.chunks.is_empty() {
            goal.is_confirmed
        } else {
            entry_times.is_reliable(entries.end.index)
        };
        let mut times = SegmentTimes {
            is_end_unreliable: !is_end_reliable,
            running_time: Some(running_time),
            ..entry_times.clone()
        };
        let reliable_points = entries.restore_points().filter(|after| entry_times.is_reliable(after.index));
        times.continue_from(previous, reliable_points.chain(is_end_reliable.then_some(entries.end)));
        // Drop the oldest clock regression (a recorded backward jump of timestamps) once its segment has been pruned
        // and twice the retention period has passed. The record must outlast its segment, because a clock that was set
        // back also gives wrong timestamps to later segments.
        if let (Some(previous), Some(oldest)) = (previous, times.clock_regressions.first())
            && running_time.saturating_sub(oldest.running_time) / 2 > micros(self.retention)
            && !self.archive.has_segment(previous.timeline, oldest.segment)?
        {
            times.clock_regressions.remove(0);
        }
        Ok(times)
    }
}
