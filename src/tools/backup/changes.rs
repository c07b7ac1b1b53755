//! `decklog backup changes`, which lists when keys, users and roles changed. Values are not shown, because they may be
//! secret.

use std::collections::BTreeSet;
use std::ffi::OsString;

use base64::prelude::{BASE64_STANDARD, Engine};
use bytes::Bytes;
use clap::Args;
use prost::Message;
use serde_json::{Value, json};

use super::{Error, OpenBackup, escape_bytes, fail_on_faults, has_prefix, print, times};
use crate::backup::records::{self, Effect};
use crate::backup::{self, RestorePoint, RestoreTarget, Segment, Timeline};
use crate::storage::{Table, TableWrite};
use crate::tools::output::OutputArguments;
use crate::tools::terminal;
use crate::wire::KeyValue;

#[derive(Args)]
pub(super) struct ChangeFilter {
    /// Show only keys with this prefix, and omit users and roles. May be repeated.
    #[arg(long, default_value = "")]
    prefix: Vec<OsString>,
    /// Show only changes since this time, such as "2h ago".
    #[arg(long, value_name = "TIME", value_parser = times::parse)]
    since: Option<i64>,
    #[command(flatten)]
    output: OutputArguments,
}

/// What the search has found so far, in all timelines.
#[derive(Default)]
struct Search {
    has_matches: bool,
    defective_segments: usize,
    /// Why intact segments could not be read with the given keys. Each reason is reported once.
    key_mismatches: BTreeSet<String>,
    /// Describes the searched range of each timeline.
    ranges: Vec<String>,
}

pub(super) fn run(backup: &OpenBackup, filter: &ChangeFilter) -> Result<(), Error> {
    let mut search = Search::default();
    for timeline in backup.selected_timelines() {
        if backup.selected_timelines().count() > 1 && !filter.output.is_json() {
            print(&format!("timeline {}\n", timeline.number))?;
        }
        filter.show(backup, timeline, &mut search)?;
    }
    fail_on_faults(search.defective_segments)?;
    if !search.key_mismatches.is_empty() {
        return Err(Error::Reported);
    }
    if !search.has_matches {
        terminal::print_stderr(&format!("No matching changes in {}", search.ranges.join("; or in ")));
    }
    Ok(())
}

impl Search {
    /// Reports a segment that cannot be read. Fails if the whole target is inaccessible.
    fn skip_segment(&mut self, error: backup::Error) -> Result<(), Error> {
        let error = error.into_defect()?;
        match &error {
            backup::Error::Unusable { defect, .. } if error.is_key_mismatch() => {
                if self.key_mismatches.insert(defect.to_string()) {
                    terminal::print_stderr(&format!(
                        "decklog backup: cannot list the part of the backup that {defect}"
                    ));
                }
            }
            _ => {
                terminal::print_stderr(&format!("Warning: {error}"));
                self.defective_segments += 1;
            }
        }
        Ok(())
    }
}

impl ChangeFilter {
    /// Prints the matching changes of one timeline.
    fn show(&self, backup: &OpenBackup, timeline: &Timeline, search: &mut Search) -> Result<(), Error> {
        let (archive, summary) = (&backup.archive, &backup.summary);
        let restore_target = |point: RestorePoint| {
            summary.restore_target(timeline.number, &point).bumped(summary.unknown_revision_bump())
        };
        let mut full_backups = timeline.spans.iter().flat_map(|span| &span.full_backups);
        let earlier = full_backups
            .rfind(|full_backup| self.since.is_some_and(|since| full_backup.header.end.time < since));
        let numbers = archive
            .segments_from(timeline.number, earlier.map_or(0, |full_backup| full_backup.number + 1))?;
        let mut previous = earlier.map(|full_backup| full_backup.number);
        // The searched range begins at the last restore point before `--since`, or else where the first segment does.
        let (mut start, mut end) = (earlier.map(|full_backup| full_backup.header.end), None);
        for (number, read) in
            numbers.iter().zip(archive.read_segments(timeline.number, numbers.iter().copied()))
        {
            let (segment, entries) = match read {
                Ok(read) => read,
                Err(error) => {
                    search.skip_segment(error)?;
                    continue;
                }
            };
            let mut points = entries.iter().map(|(point, _)| *point).chain([segment.header.end]);
            let skipped =
                points.clone().take_while(|point| self.since.is_some_and(|since| point.time < since));
            (start, end) = (skipped.last().or(start).or(points.next()), Some(segment.header.end));
            if previous
                .replace(*number)
                .is_some_and(|previous| segment.starts_run() || previous + 1 < *number)
            {
                let gap = || json!({ "timeline": timeline.number, "kind": "gap" });
                print(&self.output.render(|| "GAP: changes may be missing here\n".to_owned(), gap))?;
            }
            let lines =
                entries.iter().map(|entry| self.lines(timeline.number, &segment, entry, &restore_target));
            let lines = lines.collect::<Result<String, _>>();
            let lines = lines.map_err(|reason| backup::Error::damaged(&segment.name(), reason))?;
            search.has_matches |= !lines.is_empty();
            print(&lines)?;
        }
        let range = start.map(|start| {
            format!(
                " from {} to {}",
                times::describe_point(&start),
                times::describe_point(&end.unwrap_or(start))
            )
        });
        search.ranges.push(format!("timeline {}{}", timeline.number, range.unwrap_or_default()));
        Ok(())
    }

    fn lines(
        &self,
        timeline: u64,
        segment: &Segment,
        entry: &(RestorePoint, Bytes),
        restore_target: &dyn Fn(RestorePoint) -> RestoreTarget,
    ) -> Result<String, &'static str> {
        let ((after, mut effects), mut users) = (entry.clone(), Vec::new());
        let is_reliable = segment.header.times.is_reliable(after.index);
        let line = |text: String, mut json: Value| {
            let marker = if is_reliable { "" } else { " (unsure)" };
            let json = || {
                json["timeline"] = json!(timeline);
                json["time"] = json!(times::format_rfc3339(after.time));
                json["time_is_sure"] = json!(is_reliable);
                json
            };
            self.output.render(|| format!("{}{marker}  {text}\n", times::format_time(after.time)), json)
        };
        let mut lines = String::new();
        while !effects.is_empty() && self.since.is_none_or(|since| since <= after.time) {
            let change = match records::take_effect(&mut effects)? {
                Effect::Change(change) => change,
                Effect::Row(row) => {
                    users.extend((row.table == Table::Auth && has_prefix(&self.prefix, b"")).then_some(row));
                    continue;
                }
            };
            let pair = KeyValue::decode(change.pair).or(Err("a key-value pair is invalid"))?;
            if has_prefix(&self.prefix, &pair.key) {
                let kind = match pair.version {
                    _ if change.tombstone => "deleted",
                    1 => "created",
                    _ => "changed",
                };
                let revision = change.at.main.0;
                let json = json!({
                    "kind": kind,
                    "revision": revision,
                    "key": String::from_utf8_lossy(&pair.key),
                    "key_base64": BASE64_STANDARD.encode(&pair.key),
                });
                lines += &line(format!("revision {revision}  {kind}  {}", escape_bytes(&pair.key)), json);
            }
        }
        for (kind, name) in user_changes(&users) {
            let before = restore_target(records::point_before(entry)).to_string();
            let json =
                json!({ "kind": kind, "name": name.map(String::from_utf8_lossy), "point_before": before });
            let name = name.map(|name| format!("  {}", escape_bytes(name))).unwrap_or_default();
            lines += &line(format!("after --point {before}  {kind}{name}"), json);
        }
        Ok(lines)
    }
}

/// Describes the changes to the auth table in one entry: yields the kind of each change, and the name of its user or
/// role.
///
/// Every auth command ends by writing the row that records whether authentication is enabled. A command that writes no
/// other row has therefore enabled or disabled authentication.
fn user_changes(rows: &[TableWrite]) -> impl Iterator<Item = (String, Option<&[u8]>)> {
    rows.iter().enumerate().filter_map(|(index, row)| {
        let kind = if row.value.is_some() { "written" } else { "deleted" };
        match row.key.split_first()? {
            (b'u', name) => Some((format!("user {kind}"), Some(name))),
            (b'r', name) => Some((format!("role {kind}"), Some(name))),
            _ if rows[..index].last().is_some_and(|previous| previous.key != row.key) => None,
            _ if row.value.as_ref()?.starts_with(&[1]) => Some(("auth enabled".to_owned(), None)),
            _ => Some(("auth disabled".to_owned(), None)),
        }
    })
}
