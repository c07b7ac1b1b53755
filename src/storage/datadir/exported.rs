//! Preserves a member's incarnation (its random data directory ID) while the member runs etcd, in a file that etcd
//! ignores. The member keeps all its votes across the two conversions. If it returned with a new incarnation, members
//! that have finalized the migration would refuse it.

use std::fs;
use std::path::Path;

use super::{Error, Incarnation, io_error, replace_file};
use crate::storage::wal::Owner;

/// The file that holds the cluster ID, member ID and incarnation (data directory ID), in hexadecimal. It is in
/// `member/`, so that it is deleted together with the member's votes.
const FILE: &str = "decklog-incarnation";

/// Saves the member's incarnation (its random data directory ID) in the new `member/` directory of an export to etcd.
pub(crate) fn keep_incarnation(dir: &Path, owner: Owner, incarnation: Incarnation) -> Result<(), Error> {
    let text = format!("{}{:016x}", prefix(owner), incarnation.0);
    replace_file(dir, &format!("{FILE}.new"), FILE, &text).map_err(|source| io_error(dir, source))
}

/// Returns the incarnation (random data directory ID) that an export to etcd has saved for this member. Without a valid
/// file, returns `None`, and the import generates a new incarnation.
pub(crate) fn kept_incarnation(dir: &Path, owner: Owner) -> Option<Incarnation> {
    let text = fs::read_to_string(dir.join(FILE)).ok()?;
    u64::from_str_radix(text.strip_prefix(&prefix(owner))?.trim_end(), 16).ok().map(Incarnation)
}

fn prefix(Owner { cluster, member }: Owner) -> String {
    format!("{:016x} {:016x} ", cluster.0, member.0)
}
