//! Determines which restore points a backup offers, from object names and unencrypted headers alone. This needs no
//! encryption key and reads few segments.

use super::change_log::MAX_HOLE;
use super::records::RestorePoint;
use super::{Archive, Error, FullBackup, ObjectDefect, Segment, names};

const MAX_LISTINGS: usize = 4;
/// The search for a timeline's newest readable segment gives up after this many unreadable ones, because the whole
/// timeline may be in archive storage.
const MAX_UNREADABLE: usize = 16;

/// The part of a backup that one cluster wrote, as determined from object names and headers.
#[derive(Default)]
pub(crate) struct Timeline {
    pub number: u64,
    /// The unbroken ranges of restore points, oldest first. Restore points are missing between any two of them.
    pub spans: Vec<Span>,
    /// The timeline's newest change log segment that can be read, or `None` if none was found.
    pub head: Option<Segment>,
    /// Number of the oldest change log segment, which is 1 until old segments are pruned.
    pub first_segment: u64,
    /// Number of the newest segment, whether or not it can be read.
    pub last_segment: u64,
    /// Defects of the backup objects that were read while listing this timeline. Other objects may be defective as
    /// well.
    pub defects: Vec<Error>,
    /// Names of the manifests that do not exist because their full backup is in progress or was interrupted.
    pub unfinished: Vec<String>,
}

/// An unbroken range of restore points: a full backup and the segments that follow it without a gap.
pub(crate) struct Span {
    /// The full backups within this unbroken range of restore points, oldest first. Never empty.
    pub full_backups: Vec<FullBackup>,
    pub last_segment: u64,
    pub end: RestorePoint,
    /// The defect of the missing or unusable segment that cuts this range of restore points short. `None` if the range
    /// ends at a gap (entries that were never backed up) or at the end of the timeline.
    pub broken_by: Option<Error>,
}

impl Timeline {
    /// Returns the timeline's first and last restore points, or `None` if none of its objects can be read.
    pub fn extent(&self) -> Option<(RestorePoint, RestorePoint)> {
        let head = self.head.as_ref().map(|head| head.header.end);
        let end =
            self.spans.last().map(|span| span.end).into_iter().chain(head).max_by_key(|end| end.index)?;
        Some((self.spans.first().map_or(end, Span::start), end))
    }

    /// Checks whether the timeline's newest segments cannot be restored because no full backup has been written since
    /// its start or its last gap.
    pub fn lacks_full_backup(&self) -> bool {
        self.spans.last().is_none_or(|span| span.last_segment < self.last_segment && span.broken_by.is_none())
    }
}

impl Span {
    pub fn start(&self) -> RestorePoint {
        self.full_backups[0].header.end
    }
}

impl Archive {
    /// Lists all timelines that have a segment or a full backup, oldest first.
    ///
    /// # Errors
    /// The target cannot be accessed.
    pub fn catalog(&self) -> Result<Vec<Timeline>, Error> {
        let mut timelines = Vec::new();
        for number in self.timelines()? {
            match self.timeline(number) {
                Ok(timeline) if timeline.last_segment == 0 && timeline.defects.is_empty() => {}
                Ok(timeline) => timelines.push(timeline),
                Err(error) => timelines.push(Timeline {
                    number,
                    defects: vec![error.into_defect()?],
                    ..Timeline::default()
                }),
            }
        }
        Ok(timelines)
    }

    /// Lists the restore points and defective objects of one timeline (the backed-up history of one cluster).
    ///
    /// # Errors
    /// The target cannot be accessed.
    pub fn timeline(&self, number: u64) -> Result<Timeline, Error> {
        let mut oldest = self.full_backup_numbers(number)?.first().copied();
        for _ in 1..MAX_LISTINGS {
            let timeline = self.list_timeline(number)?;
            let is_intact =
                timeline.defects.is_empty() && timeline.spans.iter().all(|span| span.broken_by.is_none());
            // A running server may prune objects during the listing, which makes them look lost. So if there are
            // defects and the oldest full backup has changed, list again.
            if is_intact
                || std::mem::replace(&mut oldest, self.full_backup_numbers(number)?.first().copied())
                    == oldest
            {
                return Ok(timeline);
            }
        }
        self.list_timeline(number)
    }

    fn list_timeline(&self, number: u64) -> Result<Timeline, Error> {
        let (mut full_backups, mut defects, mut unfinished) = (Vec::new(), Vec::new(), Vec::new());
        for full_backup in self.full_backup_numbers(number)? {
            match self.full_backup(number, full_backup) {
                Ok(Some(full_backup)) => full_backups.push(full_backup),
                Ok(None) => unfinished.push(names::manifest(number, full_backup)),
                Err(error) => defects.push(error.into_defect()?),
            }
        }
        // List the full backups first and the segments second. In the opposite order, a running server could add a full
        // backup whose segment is not in the list.
        let segments = self.segments_from(number, 0)?;
        let last = segments
            .last()
            .copied()
            .max(full_backups.last().map(|full_backup| full_backup.number))
            .unwrap_or_default();
        let mut spans: Vec<Span> = Vec::new();
        for full_backup in full_backups {
            match spans.last_mut().filter(|span| full_backup.number <= span.last_segment) {
                Some(span) => span.full_backups.push(full_backup),
                None => spans.push(self.span(full_backup, &segments, last)?),
            }
        }
        let head = self.head(number, &segments)?;
        let first = segments.first().copied().unwrap_or(last);
        Ok(Timeline { number, spans, head, first_segment: first, last_segment: last, defects, unfinished })
    }

    fn head(&self, timeline: u64, segments: &[u64]) -> Result<Option<Segment>, Error> {
        let mut unreadable = 0;
        for number in segments.iter().rev() {
            match self.segment(timeline, *number) {
                Ok(head) => return Ok(Some(head)),
                Err(error) => unreadable += usize::from(error.into_defect()?.is_unreadable()),
            }
            if unreadable == MAX_UNREADABLE {
                break;
            }
        }
        Ok(None)
    }

    /// Checks whether the segments missing between `before` and `after` provably held no entries, so that a restore
    /// from `full_backup` can skip them.
    fn is_empty_hole(&self, full_backup: &FullBackup, before: u64, after: u64) -> Result<bool, Error> {
        let log_bytes = match before == full_backup.number {
            true => Ok(full_backup.header.log_bytes),
            false => self.segment(full_backup.timeline, before).map(|segment| segment.header.log_bytes),
        };
        match log_bytes.and_then(|log_bytes| Ok((log_bytes, self.segment(full_backup.timeline, after)?))) {
            Ok((log_bytes, next)) => {
                Ok(after - before <= MAX_HOLE && next.follows_without_gap(full_backup.header.run, log_bytes))
            }
            Err(error) => error.into_defect().map(|_| false),
        }
    }

    /// Returns the span of restore points that starts at `full_backup`. `segments` are the numbers of the existing
    /// segments, and `newest` is the highest number that the timeline has reached.
    fn span(&self, full_backup: FullBackup, segments: &[u64], newest: u64) -> Result<Span, Error> {
        let later = &segments[segments.partition_point(|number| *number <= full_backup.number)..];
        let mut last = full_backup.number;
        for next in later {
            if *next > last + 1 && !self.is_empty_hole(&full_backup, last, *next)? {
                break;
            }
            last = *next;
        }
        let missing = || ObjectDefect::Missing.at(&names::segment(full_backup.timeline, last + 1));
        let (mut end, mut broken_by) = (full_backup.header.end, (last < newest).then(missing));
        // A full backup is written only after the segment with the same number. If that segment and all later ones are
        // missing, the change log was lost.
        if segments.last().is_none_or(|newest| *newest < full_backup.number) {
            broken_by =
                Some(ObjectDefect::Missing.at(&names::segment(full_backup.timeline, full_backup.number)));
        }
        while last > full_backup.number {
            match self.segment(full_backup.timeline, last) {
                Ok(segment) if segment.header.run == full_backup.header.run => {
                    end = segment.header.end;
                    break;
                }
                // This segment belongs to a later run (a sequence of segments without missing entries) than the full
                // backup, so it cannot be restored from that full backup. Continue with the last segment before that
                // run.
                Ok(segment) => {
                    (last, broken_by) = (segment.header.run.clamp(full_backup.number + 1, last) - 1, None)
                }
                Err(defect) if defect.is_defect() => (last, broken_by) = (last - 1, Some(defect)),
                Err(error) => return Err(error),
            }
        }
        Ok(Span { full_backups: vec![full_backup], last_segment: last, end, broken_by })
    }
}
