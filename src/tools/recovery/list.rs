//! `decklog backup list`: the moments that can be restored, as far as names and heads show it.

use super::choice::last_point;
use super::times::described;
use super::{Error, OpenBackup, no_faults, say};
use crate::archive::{Archive, Span, Timeline};
use crate::tools::table;

pub(super) fn run(backup: &OpenBackup) -> Result<(), Error> {
    let mut faults = 0;
    for timeline in backup.chosen() {
        faults += show(timeline) + check_keys(&backup.archive, timeline)?;
    }
    no_faults(faults)
}

/// Returns the number of faults.
pub(super) fn show(timeline: &Timeline) -> usize {
    let cluster = timeline.head.as_ref().map_or("unknown", |head| &head.header.cluster);
    say(&format!("timeline {}, cluster {cluster}", timeline.number));
    let mut faults = timeline.flaws.len();
    for span in &timeline.spans {
        say(&format!(
            "  from {}\n  to   {}\n       {}",
            described(&span.start()),
            described(&span.end),
            bases(span)
        ));
        if let Some(flaw) = &span.broken_by {
            say(&format!("  FAULT: {flaw}; {}", last_point(Some(&span.end))));
            faults += 1;
        } else if span.last < timeline.last {
            say("  GAP: the moments from here to the next base cannot be restored");
        }
    }
    timeline.flaws.iter().for_each(|flaw| say(&format!("  FAULT: {flaw}")));
    for manifest in &timeline.unfinished {
        say(&format!("  note: {manifest} is missing; that base is being written, or was interrupted"));
    }
    if timeline.spans.is_empty() {
        say("  FAULT: it has no complete base, so nothing can be restored");
        faults += 1;
    }
    faults
}

fn bases(span: &Span) -> String {
    let newest = &span.bases[span.bases.len() - 1];
    let key = newest.key.as_ref().map_or("not encrypted".to_owned(), |id| format!("key {id}"));
    let (count, segments) = (span.bases.len(), span.last - span.bases[0].number);
    format!(
        "bases: {count}, segments: {segments}, size of the data: {}, {key}",
        table::size(newest.header.bytes)
    )
}

/// With a key file, tries it on the newest base of each span. Returns the number of faults.
fn check_keys(archive: &Archive, timeline: &Timeline) -> Result<usize, Error> {
    let mut faults = 0;
    let bases = timeline.spans.iter().filter_map(|span| span.bases.last());
    for base in bases.filter(|_| archive.key_id().is_some()) {
        match archive.recorded_hash(base) {
            Err(flaw) if flaw.is_flaw() => {
                say(&format!("  FAULT: {flaw}"));
                faults += 1;
            }
            read => drop(read?),
        }
    }
    Ok(faults)
}
