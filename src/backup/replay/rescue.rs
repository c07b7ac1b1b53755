//! Saves what a damaged timeline still has. It passes holes in the log and, without a whole base, lost parts of one.
//! The cluster may never have had the resulting state, so only an operator can ask for it.

use super::{Bounds, Replay};
use crate::backup::records::{self, Moment};
use crate::backup::{Archive, Base, Error, ObjectFlaw, Timeline, names};

impl Archive {
    /// The state up to a revision, and a description of each loss. `None` if no manifest is early enough and readable.
    ///
    /// # Errors
    /// A key is missing; errors of the target.
    pub fn rescue(&self, timeline: &Timeline, revision: i64) -> Result<Option<(Replay, Vec<String>)>, Error> {
        let (bounds, mut losses) = (Bounds { revision, ..Bounds::NONE }, Vec::new());
        let whole = timeline.reach(bounds, &|base, _| self.replay(base, base.number, bounds, &|| ()))?;
        let start = match whole.found {
            Some((replay, _)) => Some(replay),
            None => self.rescue_base(timeline.number, bounds, &mut losses)?,
        };
        let Some(mut replay) = start else { return Ok(None) };
        replay.rescued = Some(self.rescue_log(&mut replay, timeline.last, bounds, &mut losses)?);
        Ok(Some((replay, losses)))
    }

    /// The readable parts of the newest base that has a manifest.
    fn rescue_base(
        &self,
        timeline: u64,
        bounds: Bounds,
        losses: &mut Vec<String>,
    ) -> Result<Option<Replay>, Error> {
        for number in self.bases(timeline)?.into_iter().rev() {
            let manifest = match self.manifest(timeline, number) {
                Ok(manifest) if bounds.include(&manifest.about().end) => manifest,
                Err(error) if !error.is_flaw() => return Err(error),
                _ => continue,
            };
            let (header, key) = (manifest.about().clone(), manifest.key().map(str::to_owned));
            let base = Base { timeline, number, key, header };
            let (mut replay, revision) = (Replay::before(&base), base.header.end.revision);
            let mut pass = |flaw| {
                losses.push(format!("keys, leases or users from up to revision {revision}, because {flaw}"));
                Ok(())
            };
            self.read_parts(&base, &|| (), &mut pass, &mut |name, effect| {
                replay.apply(effect).map_err(|what| Error::damaged(name, what))
            })?;
            return Ok(Some(replay));
        }
        Ok(None)
    }

    /// Returns the segments that were applied.
    fn rescue_log(
        &self,
        replay: &mut Replay,
        newest: u64,
        bounds: Bounds,
        losses: &mut Vec<String>,
    ) -> Result<Vec<u64>, Error> {
        let Base { timeline, number, header, .. } = replay.base.clone();
        let (mut digest, mut run, mut log_bytes) = (header.segment, header.run, header.log_bytes);
        let missing = |last: u64| ObjectFlaw::Missing.at(&names::segment(timeline, last + 1));
        let (mut applied, mut flaw) = (Vec::new(), None);
        for read in self.read_segments(timeline, self.segments_from(timeline, number + 1)?.into_iter()) {
            let (segment, entries) = match read {
                Err(error) if error.is_flaw() && !error.is_about_keys() => {
                    flaw.get_or_insert(error);
                    continue;
                }
                read => read?,
            };
            let before = entries.first().map_or(segment.header.end, records::moment_before);
            let (is_next, last) = (segment.number == replay.last + 1, replay.moment.revision);
            let is_unlinked = is_next && !segment.begins_run() && segment.header.previous != Some(digest);
            if is_unlinked || before.revision < last {
                flaw = Some(ObjectFlaw::OutOfChain.at(&segment.name()));
                break;
            }
            let cause = flaw.take().or_else(|| (!is_next).then(|| missing(replay.last)));
            if !segment.has_next_entries(run, log_bytes) {
                let cause = cause.map_or("the backup has a gap".to_owned(), |flaw| flaw.to_string());
                losses.push(format!("{}, because {cause}", hole(last, before.revision.min(bounds.revision))));
                if !bounds.include(&before) {
                    replay.has_reached_bound = true;
                    return Ok(applied);
                }
                replay.moment = Moment { time: replay.moment.time, ..before };
            }
            applied.push(segment.number);
            replay.last = segment.number;
            if !replay.add(&segment, entries, bounds).map_err(|what| Error::damaged(&segment.name(), what))? {
                replay.has_reached_bound = true;
                return Ok(applied);
            }
            (digest, run, log_bytes) = (segment.digest, segment.header.run, segment.header.log_bytes);
        }
        let cause = flaw.or_else(|| (replay.last < newest).then(|| missing(replay.last)));
        losses.extend(
            cause.map(|flaw| format!("everything after revision {}, because {flaw}", replay.moment.revision)),
        );
        Ok(applied)
    }
}

fn hole(after: i64, through: i64) -> String {
    match through > after {
        true => format!("revisions {} to {through}, with any changes to leases and users", after + 1),
        false => format!("any changes to leases and users at revision {after}"),
    }
}
