//! Keeps a member's incarnation while it runs etcd, in a file that etcd ignores. The member returns with all its
//! votes. With a new number, members that have finished the move would refuse it.

use std::fs;
use std::path::Path;

use super::{Error, Incarnation, io_error, replace_file};
use crate::storage::wal::Owner;

/// In `member/`, so that it is deleted with the votes. It has cluster, member and incarnation, in hexadecimal.
const FILE: &str = "decklog-incarnation";

/// Writes the file into the new `member/` of an export.
pub(crate) fn keep_incarnation(dir: &Path, owner: Owner, incarnation: Incarnation) -> Result<(), Error> {
    let text = format!("{}{:016x}", prefix(owner), incarnation.0);
    replace_file(dir, &format!("{FILE}.new"), FILE, &text).map_err(|source| io_error(dir, source))
}

/// The incarnation that an export has kept for this member. Without a valid file, an import draws a new one.
pub(crate) fn kept_incarnation(dir: &Path, owner: Owner) -> Option<Incarnation> {
    let text = fs::read_to_string(dir.join(FILE)).ok()?;
    u64::from_str_radix(text.strip_prefix(&prefix(owner))?.trim_end(), 16).ok().map(Incarnation)
}

fn prefix(Owner { cluster, member }: Owner) -> String {
    format!("{:016x} {:016x} ", cluster.0, member.0)
}
