//! Keeps `decklog restore --into` from triggering the garbage collector of Kubernetes.
//!
//! An object refers to its owners by UID, and is deleted when none of them exists. A recreated object has the same key
//! but a new UID. Writing its old value back would therefore delete its dependents, and writing old owner references
//! back could delete the object itself.

use std::collections::HashSet;

use serde_json::json;

use super::super::escape_bytes;
use super::super::restore_report::RestoreReport;
use super::kubernetes::{has_kubernetes_encoding, is_foreign_value, metadata_of};
use crate::wire::KeyValue;

pub(super) const CONFLICT_ADVICE: &str = "Objects that may have been recreated are never replaced, because \
    Kubernetes could then delete them or their dependents. Read their old values with decklog open, and copy \
    what you need into the live objects. To decrypt values, run kube-apiserver with your encryption \
    configuration against decklog open --writable.";
const OWNER_ADVICE: &str = "Kubernetes deletes an object and its dependents unless one of its owners exists \
    with the same UID. If the owner was deleted, select it too, at a restore point before its deletion, and \
    stop every kube-controller-manager during the restore. If it was recreated, read the old values with decklog open instead.";

/// Returns why the old value of a key must not replace the live one, or `None` if it may. Keys that do not belong to
/// Kubernetes never conflict.
pub(super) fn conflict(old: &KeyValue, live: &KeyValue) -> Option<&'static str> {
    match (metadata_of(old), metadata_of(live)) {
        // The live value is damaged and the API server cannot read it, so replacing it is the only repair.
        _ if is_foreign_value(live) => None,
        (Some(old), Some(live)) if old.uid != live.uid => Some("the live object has a different UID"),
        (Some(old), Some(live)) => {
            old.owners.keys().ne(live.owners.keys()).then_some("the live object has different owners")
        }
        (old_metadata, live_metadata) => {
            let has_uid = old_metadata.or(live_metadata).is_some_and(|metadata| !metadata.uid.is_empty());
            (has_uid || has_kubernetes_encoding(old) || has_kubernetes_encoding(live))
                .then_some("a value is encrypted or in an unknown encoding, so the UIDs cannot be compared")
        }
    }
}

/// Returns the UID of a Kubernetes object. Returns `None` for a terminating object, because it will not keep its
/// dependents alive.
pub(super) fn active_uid(pair: &KeyValue) -> Option<String> {
    metadata_of(pair).filter(|metadata| metadata.terminating_since.is_none()).map(|metadata| metadata.uid)
}

/// Warns about each owner of the `deleted` objects whose UID is not in `known_uids`. This is not an error, because the
/// owner may exist outside the selected keys, where the user may have no read permission.
pub(super) fn warn_of_unknown_owners<'p>(
    deleted: impl Iterator<Item = &'p KeyValue>,
    known_uids: &HashSet<String>,
    report: RestoreReport,
) {
    let mut has_warned = false;
    for pair in deleted {
        let owners = metadata_of(pair).into_iter().flat_map(|metadata| metadata.owners);
        for (uid, owner) in owners.filter(|(uid, _)| !known_uids.contains(uid)) {
            let text = format!(
                "Warning: {} is owned by {} with UID {}, which may no longer exist.",
                escape_bytes(&pair.key),
                escape_bytes(owner.as_bytes()),
                escape_bytes(uid.as_bytes())
            );
            let key = String::from_utf8_lossy(&pair.key);
            report.line("owner", &text, json!({ "key": key, "owner": owner, "uid": uid }));
            has_warned = true;
        }
    }
    if has_warned {
        report.note(OWNER_ADVICE);
    }
}
