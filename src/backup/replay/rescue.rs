//! Recovers what is left of a damaged timeline, for `decklog restore --rescue`. A rescue skips lost segments and gaps
//! in the change log and, if no full backup is intact, the lost parts of one. The cluster may never have had the
//! resulting state, so a rescue runs only at an operator's request.

use super::{Bounds, Replay};
use crate::backup::records::{self, RestorePoint};
use crate::backup::{Archive, Error, FullBackup, ObjectDefect, Timeline, names};

impl Archive {
    /// Recovers as much of the state up to `revision` as possible, and returns it with a description of each loss.
    /// Returns `None` if no full backup at or before `revision` has a readable manifest.
    ///
    /// # Errors
    /// An encryption key is missing, or the target fails.
    pub fn rescue(&self, timeline: &Timeline, revision: i64) -> Result<Option<(Replay, Vec<String>)>, Error> {
        let (bounds, mut losses) = (Bounds { revision, ..Bounds::NONE }, Vec::new());
        let intact = timeline.replay_within(bounds, &|full_backup, _| {
            self.replay(full_backup, full_backup.number, bounds, &|| ())
        })?;
        let start = match intact.found {
            Some((replay, _)) => Some(replay),
            None => self.rescue_full_backup(timeline.number, bounds, &mut losses)?,
        };
        let Some(mut replay) = start else { return Ok(None) };
        replay.rescued_segments =
            Some(self.rescue_change_log(&mut replay, timeline.last_segment, bounds, &mut losses)?);
        Ok(Some((replay, losses)))
    }

    /// Loads the readable parts of the newest full backup within `bounds` that has a readable manifest. Adds a
    /// description of each lost part to `losses`.
    fn rescue_full_backup(
        &self,
        timeline: u64,
        bounds: Bounds,
        losses: &mut Vec<String>,
    ) -> Result<Option<Replay>, Error> {
        for number in self.full_backup_numbers(timeline)?.into_iter().rev() {
            let manifest = match self.manifest(timeline, number) {
                Ok(manifest) if bounds.contains(&manifest.about().end) => manifest,
                Err(error) if !error.is_defect() => return Err(error),
                _ => continue,
            };
            let (header, key) = (manifest.about().clone(), manifest.key().map(str::to_owned));
            let full_backup = FullBackup { timeline, number, key, header };
            let (mut replay, revision) = (Replay::starting_at(&full_backup), full_backup.header.end.revision);
            let mut on_defect = |defect| {
                losses
                    .push(format!("keys, leases or users from up to revision {revision}, because {defect}"));
                Ok(())
            };
            self.read_parts(&full_backup, &|| (), &mut on_defect, &mut |name, effect| {
                replay.apply(effect).map_err(|reason| Error::damaged(name, reason))
            })?;
            return Ok(Some(replay));
        }
        Ok(None)
    }

    /// Applies the readable segments after the replay's full backup, and adds a description of any missing entries to
    /// `losses`. Returns the numbers of the applied segments.
    fn rescue_change_log(
        &self,
        replay: &mut Replay,
        newest: u64,
        bounds: Bounds,
        losses: &mut Vec<String>,
    ) -> Result<Vec<u64>, Error> {
        let FullBackup { timeline, number, header, .. } = replay.full_backup.clone();
        let (mut digest, mut run, mut log_bytes) = (header.segment, header.run, header.log_bytes);
        let missing = |last: u64| ObjectDefect::Missing.at(&names::segment(timeline, last + 1));
        let (mut applied, mut defect) = (Vec::new(), None);
        for read in self.read_segments(timeline, self.segments_from(timeline, number + 1)?.into_iter()) {
            let (segment, entries) = match read {
                Err(error) if error.is_defect() && !error.is_key_mismatch() => {
                    defect.get_or_insert(error);
                    continue;
                }
                read => read?,
            };
            let before = entries.first().map_or(segment.header.end, records::point_before);
            let (is_next, last) = (segment.number == replay.last_segment + 1, replay.point.revision);
            let is_unlinked = is_next && !segment.starts_run() && segment.header.previous != Some(digest);
            if is_unlinked || before.revision < last {
                defect = Some(ObjectDefect::OutOfChain.at(&segment.name()));
                break;
            }
            let cause = defect.take().or_else(|| (!is_next).then(|| missing(replay.last_segment)));
            if !segment.follows_without_gap(run, log_bytes) {
                let cause = cause.map_or("the backup has a gap".to_owned(), |defect| defect.to_string());
                losses.push(format!(
                    "{}, because {cause}",
                    describe_hole(last, before.revision.min(bounds.revision))
                ));
                if !bounds.contains(&before) {
                    replay.has_reached_bound = true;
                    return Ok(applied);
                }
                replay.point = RestorePoint { time: replay.point.time, ..before };
            }
            applied.push(segment.number);
            replay.last_segment = segment.number;
            if !replay
                .apply_segment(&segment, entries, bounds)
                .map_err(|reason| Error::damaged(&segment.name(), reason))?
            {
                replay.has_reached_bound = true;
                return Ok(applied);
            }
            (digest, run, log_bytes) = (segment.digest, segment.header.run, segment.header.log_bytes);
        }
        let cause = defect.or_else(|| (replay.last_segment < newest).then(|| missing(replay.last_segment)));
        losses.extend(
            cause.map(|defect| {
                format!("everything after revision {}, because {defect}", replay.point.revision)
            }),
        );
        Ok(applied)
    }
}

fn describe_hole(after: i64, through: i64) -> String {
    match through > after {
        true => format!("revisions {} to {through}, with any changes to leases and users", after + 1),
        false => format!("any changes to leases and users at revision {after}"),
    }
}
