//! `decklog restore --rescue`, which recovers what is left of a damaged backup and reports what is missing.

use std::collections::BTreeSet;

use prost::Message;
use serde_json::json;

use super::choice::{self, PointSelector};
use super::restore_report::RestoreReport;
use super::{Error, OpenBackup};
use crate::backup::{self, Archive, Replay, RestoreTarget};
use crate::base::ids::LeaseId;
use crate::state::lease::{MAX_TTL, StoredLease};
use crate::storage::Table;
use crate::tools::terminal;
use crate::wire::KeyValue;

pub(super) fn find(
    backup: &OpenBackup,
    revision: Option<i64>,
    report: RestoreReport,
) -> Result<(Replay, RestoreTarget), Error> {
    let timeline = revision.map_or(PointSelector::Latest, PointSelector::Revision).timeline(backup)?;
    let spinner = terminal::spinner(format!("reading timeline {}", timeline.number));
    let rescued = backup.archive.rescue(timeline, revision.unwrap_or(i64::MAX));
    spinner.finish_and_clear();
    let (mut replay, losses) = rescued?.ok_or(choice::Error::NoFullBackup(timeline.number))?;
    losses.iter().for_each(|loss| report.line("missing", &format!("Missing: {loss}"), json!({})));
    for id in missing_leases(&backup.archive, &replay)? {
        let text = format!("Missing: the lease {id:016x}; its keys stay until you revoke it");
        report.line("missing", &text, json!({ "lease": format!("{id:016x}") }));
        replay.add_row(StoredLease { id: LeaseId(id), ttl: MAX_TTL, remaining: 0 }.row());
    }
    if !losses.is_empty() {
        report.note(
            "Keys changed only in the missing revisions are absent or stale, and keys deleted in them have \
             reappeared. Old users, passwords and permissions can also reappear, and authentication may be \
             disabled: check them before clients connect.",
        );
    }
    let target = backup.summary.restore_target(timeline.number, &replay.point);
    Ok((replay, target))
}

/// Returns the IDs of the leases that keys recovered from a damaged backup refer to, but whose grants were lost.
fn missing_leases(archive: &Archive, replay: &Replay) -> Result<BTreeSet<i64>, backup::Error> {
    let mut leases = BTreeSet::new();
    archive.read_pairs(replay, &|_| true, &mut |change| {
        let pair = KeyValue::decode(change.pair)
            .map_err(|error| backup::Error::damaged(&replay.full_backup.name(), error))?;
        leases.extend(Some(pair.lease).filter(|id| *id != 0));
        Ok(())
    })?;
    let rows = replay.rows().filter(|row| row.table == Table::Lease);
    for lease in rows.filter_map(|row| StoredLease::of_row(&row.key, row.value.as_ref()?)) {
        leases.remove(&lease.id.0);
    }
    Ok(leases)
}
