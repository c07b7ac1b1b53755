//! `decklog backup list`: the moments that can be restored, as far as names and heads show it.

use super::choice::last_point;
use super::times::described;
use super::{Error, OpenBackup, no_faults, say};
use crate::backup::{Archive, Span, Timeline};
use crate::tools::table;

/// Follows a fault that makes the newest writes useless.
pub(super) const REMEDY: &str = "to protect the running cluster again, run decklog backup request-base";

pub(super) fn run(backup: &OpenBackup) -> Result<(), Error> {
    let mut faults = 0;
    for timeline in backup.chosen() {
        faults += show(timeline, &say) + check_keys(backup, timeline)?;
    }
    no_faults(faults)
}

/// Returns the number of faults.
pub(super) fn show(timeline: &Timeline, say: &dyn Fn(&str)) -> usize {
    let cluster = timeline.head.as_ref().map_or("unknown", |head| &head.header.cluster);
    say(&format!("timeline {}, cluster {cluster}", timeline.number));
    let mut faults = timeline.flaws.len();
    for (place, span) in timeline.spans.iter().enumerate() {
        say(&format!(
            "  from {}\n  to   {}\n       {}",
            described(&span.start()),
            described(&span.end),
            bases(span)
        ));
        if let Some(flaw) = &span.broken_by {
            let remedy =
                if place + 1 == timeline.spans.len() { format!("; {REMEDY}") } else { String::new() };
            say(&format!("  FAULT: {flaw}; {}{remedy}", last_point(Some(&span.end))));
            faults += 1;
        } else if span.last < timeline.last {
            say("  GAP: the moments from here to the next base cannot be restored");
        }
    }
    timeline.flaws.iter().for_each(|flaw| say(&format!("  FAULT: {flaw}")));
    for manifest in &timeline.unfinished {
        say(&format!("  note: {manifest} is missing; that base is being written, or was interrupted"));
    }
    if timeline.lacks_base() {
        let loss = match timeline.spans.is_empty() {
            true => "it has no complete base, so nothing can be restored",
            false => "no base follows the gap, so the newest writes cannot be restored",
        };
        say(&format!("  FAULT: {loss}; unless a base is being written, the log of the members tells why"));
        faults += 1;
    }
    faults
}

/// The way to read a span. With a key file, that refuses objects without encryption, because a writer without the key
/// could have planted them. A span from before the backup got its key is read without the file, as its restore must be.
pub(super) fn reader_of(backup: &OpenBackup, timeline: &Timeline, span: &Span) -> Archive {
    let is_encrypted = |span: &Span| span.bases[0].key.is_some();
    let is_before_key = match timeline.spans.iter().find(|other| is_encrypted(other)) {
        Some(encrypted) => span.last < encrypted.last,
        None => {
            let later = backup.timelines.iter().filter(|other| other.number > timeline.number);
            later.flat_map(|other| &other.spans).any(is_encrypted)
        }
    };
    if is_before_key { backup.archive.without_keys() } else { backup.archive.clone() }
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
fn check_keys(backup: &OpenBackup, timeline: &Timeline) -> Result<usize, Error> {
    let mut faults = 0;
    for span in timeline.spans.iter().filter(|_| backup.archive.key_id().is_some()) {
        if let Err(error) = reader_of(backup, timeline, span).recorded_hash(&span.bases[span.bases.len() - 1])
        {
            say(&format!("  FAULT: {}", error.into_flaw()?));
            faults += 1;
        }
    }
    Ok(faults)
}
