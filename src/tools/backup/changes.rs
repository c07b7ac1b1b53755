//! `decklog backup changes`: when keys were written or deleted. Values are not shown, because they may be secret.

use std::ffi::OsString;

use bytes::Bytes;
use clap::Args;
use prost::Message;

use super::{Error, OpenBackup, has_prefix, no_faults, print, shown, times};
use crate::backup::records::{self, Effect};
use crate::backup::{Archive, Moment, Segment, Timeline};
use crate::tools::terminal;
use crate::wire::KeyValue;

#[derive(Args)]
pub(super) struct ChangeFilter {
    /// Show only keys that begin with this. May be repeated.
    #[arg(long, default_value = "")]
    prefix: Vec<OsString>,
    /// Show only changes from this time on, such as "2h ago".
    #[arg(long, value_name = "TIME", value_parser = times::parse)]
    since: Option<i64>,
}

pub(super) fn run(backup: &OpenBackup, filter: &ChangeFilter) -> Result<(), Error> {
    let mut faults = 0;
    for timeline in backup.chosen() {
        if backup.chosen().count() > 1 {
            print(&format!("timeline {}\n", timeline.number))?;
        }
        faults += filter.show(&backup.archive, timeline)?;
    }
    no_faults(faults)
}

impl ChangeFilter {
    /// Returns the number of faults.
    fn show(&self, archive: &Archive, timeline: &Timeline) -> Result<usize, Error> {
        let mut bases = timeline.spans.iter().flat_map(|span| &span.bases);
        let earlier = bases.rfind(|base| self.since.is_some_and(|since| base.header.end.time < since));
        let numbers = archive.segments_from(timeline.number, earlier.map_or(0, |base| base.number + 1))?;
        let (mut faults, mut previous) = (0, earlier.map(|base| base.number));
        for (number, read) in
            numbers.iter().zip(archive.read_segments(timeline.number, numbers.iter().copied()))
        {
            let (segment, entries) = match read {
                Err(flaw) if flaw.is_flaw() => {
                    terminal::print_error(&format!("Warning: {flaw}"));
                    faults += 1;
                    continue;
                }
                read => read?,
            };
            if previous
                .replace(*number)
                .is_some_and(|previous| segment.begins_run() || previous + 1 < *number)
            {
                print("GAP: changes may be missing here\n")?;
            }
            let lines = entries.into_iter().map(|(after, effects)| self.lines(&segment, &after, effects));
            let lines = lines.collect::<Result<String, _>>();
            print(&lines.map_err(|what| crate::backup::Error::damaged(&segment.name(), what))?)?;
        }
        Ok(faults)
    }

    fn lines(&self, segment: &Segment, after: &Moment, mut effects: Bytes) -> Result<String, &'static str> {
        let doubt = if segment.header.times.is_sure(after.index) { "" } else { " (unsure)" };
        let mut lines = String::new();
        while !effects.is_empty() && self.since.is_none_or(|since| since <= after.time) {
            let Effect::Change(change) = records::take_effect(&mut effects)? else { continue };
            let pair = KeyValue::decode(change.pair).or(Err("a pair is invalid"))?;
            if has_prefix(&self.prefix, &pair.key) {
                let kind = match pair.version {
                    _ if change.tombstone => "deleted",
                    1 => "created",
                    _ => "changed",
                };
                let (time, revision) = (times::shown(after.time), change.at.main);
                lines += &format!("{time}{doubt}  revision {revision}  {kind}  {}\n", shown(&pair.key));
            }
        }
        Ok(lines)
    }
}
