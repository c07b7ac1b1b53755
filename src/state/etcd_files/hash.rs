//! Computes HashKV directly from an etcd database file. It shares no code with the key space's HashKV, so that each
//! implementation can verify the other. Memory use grows with the keys, but not with their values.

use std::collections::HashMap;
use std::path::Path;

use super::Error;
use super::bbolt::{BucketRoot, File};
use super::restore::{decode, decode_revision};
use crate::base::ids::{FullRevision, Revision};
use crate::state::mvcc::HashKv;
use crate::wire::KeyValue;

/// A summary of one key's history, up to the revision being hashed.
#[derive(Default)]
struct KeyHistory {
    /// The version of the key that is visible at the compaction revision.
    at_compaction: Option<FullRevision>,
    /// The version of the key that is visible at the revision being hashed.
    visible: Option<FullRevision>,
    /// Whether the revision being hashed deletes the key. The key then counts as absent, even if a put follows in that
    /// revision.
    is_deleted_at_hash_revision: bool,
}

/// Returns the HashKV that a server running on this file would report for `revision`, once it has finished any
/// interrupted compaction. Zero, or a revision beyond the newest, selects the newest revision.
///
/// # Errors
/// `Io`, `Damaged`.
pub(crate) fn hash_kv(path: &Path, revision: i64) -> Result<HashKv, Error> {
    let file = File::open(path)?;
    let mut buckets = file.buckets()?;
    let keys = buckets.remove("key".as_bytes()).ok_or_else(|| file.damaged("it has no key bucket"))?;
    let mut compacted = Revision(-1);
    if let Some(meta) = buckets.get("meta".as_bytes()) {
        file.visit(meta, &mut |key, value| {
            if key == "scheduledCompactRev" || key == "finishedCompactRev" {
                compacted = compacted.max(decode_revision(&file, &value)?.0.main);
            }
            Ok(())
        })?;
    }
    let last = file.last_key(&keys)?.map(|key| decode_revision(&file, &key)).transpose()?;
    let newest = last.map_or(Revision(1), |(last, _)| last.main).max(compacted);
    let revision = if revision == 0 { newest } else { Revision(revision).min(newest) };
    let old = hashed_compacted_pairs(&file, &keys, compacted, revision)?;
    let mut hash = crc32c::crc32c(b"key");
    file.visit(&keys, &mut |key, pair| {
        let (at, _) = decode_revision(&file, &key)?;
        if at.main <= revision && (at.main > compacted || old.binary_search(&at).is_ok()) {
            hash = crc32c::crc32c_append(crc32c::crc32c_append(hash, &key), &pair);
        }
        Ok(())
    })?;
    Ok(HashKv { hash, compacted, revision })
}

/// Returns the sorted revisions, up to the compaction revision, that HashKV includes. These are the versions that are
/// still visible at `revision`. If no key at all is visible there, they are the versions that the compaction kept.
fn hashed_compacted_pairs(
    file: &File,
    keys: &BucketRoot,
    compacted: Revision,
    revision: Revision,
) -> Result<Vec<FullRevision>, Error> {
    if compacted <= Revision(0) {
        return Ok(Vec::new());
    }
    // Copy the keys, because a slice would keep its whole page in memory.
    let mut histories: HashMap<Box<[u8]>, KeyHistory> = HashMap::new();
    file.visit(keys, &mut |key, pair| {
        let (at, is_tombstone) = decode_revision(file, &key)?;
        if at.main <= revision {
            let KeyValue { key, .. } = decode(file, pair)?;
            let history = histories.entry(key.as_ref().into()).or_default();
            history.is_deleted_at_hash_revision |=
                is_tombstone && at.main == revision && revision > compacted;
            history.visible = (!is_tombstone && !history.is_deleted_at_hash_revision).then_some(at);
            if at.main <= compacted {
                history.at_compaction = history.visible;
            }
        }
        Ok(())
    })?;
    let any_is_visible = histories.values().any(|history| history.visible.is_some());
    let is_hashed = |history: &KeyHistory| !any_is_visible || history.visible == history.at_compaction;
    let mut old: Vec<_> =
        histories.into_values().filter(is_hashed).filter_map(|key| key.at_compaction).collect();
    old.sort_unstable();
    Ok(old)
}
