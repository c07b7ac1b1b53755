//! The result of a rescue, as text and as JSON.

use std::collections::BTreeSet;
use std::path::Path;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use serde_json::{Value, json};

/// What a rescue recovered and lost. A key is *lost* if its latest value is missing, and *unproven* if a missing write
/// may have changed it.
#[derive(Default)]
pub(super) struct RescueReport {
    /// Descriptions of the corrupt locations. Corruption causes no loss if another file has the same data.
    pub damage: Vec<String>,
    pub losses: Vec<String>,
    /// Caveats that do not count as data loss, such as limits of the data verification that a normal startup also has.
    pub warnings: Vec<&'static str>,
    pub proven_keys: usize,
    pub lost_keys: BTreeSet<Bytes>,
    pub unproven_keys: BTreeSet<Bytes>,
    pub keeps_unproven: bool,
    /// Whether more keys may be lost whose names could not be recovered.
    pub may_lack_other_keys: bool,
    pub has_unproven_leases: bool,
    pub has_unproven_users: bool,
    pub has_authentication: bool,
    pub revision: i64,
}

impl RescueReport {
    pub fn is_complete(&self) -> bool {
        self.losses.is_empty()
    }

    /// Returns the keys to leave out of the snapshot: the lost keys and, without `--keep-unproven`, those that a
    /// missing write may have changed.
    pub fn omitted_keys(&self) -> impl Iterator<Item = &Bytes> {
        self.lost_keys.iter().chain(self.unproven_keys.iter().filter(|_| !self.keeps_unproven))
    }

    /// Returns the report lines for corruption, losses and warnings.
    pub fn findings(&self) -> Vec<String> {
        let damage = self.damage.iter().map(|location| format!("Damage: {location}"));
        let losses = self.losses.iter().map(|loss| format!("Lost: {loss}"));
        damage
            .chain(losses)
            .chain(self.warnings.iter().map(|warning| format!("Warning: {warning}")))
            .collect()
    }

    /// Returns the report as text. The lists of keys come first, because they can be very long and would push the
    /// summary off the screen.
    pub fn text(&self, file: &Path) -> String {
        let mut lines: Vec<_> =
            self.lost_keys.iter().map(|key| format!("Lost key: {}", quoted(key))).collect();
        lines.extend(self.unproven_keys.iter().map(|key| format!("Unproven key: {}", quoted(key))));
        lines.extend(self.findings());
        lines.extend(self.consequences().map(str::to_owned));
        let (result, flags) = match self.is_complete() {
            true => ("whole", ""),
            false => ("PARTIAL", " --bump-revision 1000000000 --mark-compacted"),
        };
        let (file, lost, unproven) = (file.display(), self.lost_keys.len(), self.unproven_keys.len());
        lines.push(format!(
            "{file} is {result}: revision {}, keys: {} saved, {lost} lost, {unproven} unproven.\n\
             Restore it with: decklog snapshot restore {file} --data-dir NEW-DIR{flags}\n",
            self.revision,
            self.saved_keys(),
        ));
        lines.join("\n")
    }

    pub fn json(&self, file: &Path) -> Value {
        let key =
            |key: &Bytes| json!({ "key": String::from_utf8_lossy(key), "key_base64": STANDARD.encode(key) });
        json!({
            "file": file.to_string_lossy(),
            "whole": self.is_complete(),
            "revision": self.revision,
            "saved_keys": self.saved_keys(),
            "lost_keys": self.lost_keys.iter().map(key).collect::<Value>(),
            "unproven_keys": self.unproven_keys.iter().map(key).collect::<Value>(),
            "keeps_unproven_keys": self.keeps_unproven,
            "may_lack_other_keys": self.may_lack_other_keys,
            "unproven_leases": self.has_unproven_leases,
            "unproven_users": self.has_unproven_users,
            "authentication": self.has_authentication,
            "damage": self.damage,
            "losses": self.losses,
            "warnings": self.warnings,
        })
    }

    fn saved_keys(&self) -> usize {
        self.proven_keys + if self.keeps_unproven { self.unproven_keys.len() } else { 0 }
    }

    fn consequences(&self) -> impl Iterator<Item = &'static str> {
        let unproven = match self.keeps_unproven {
            true => {
                "The unproven keys have their last known values. A lost write may have changed or deleted \
                 them, and keys that were deleted long ago may reappear."
            }
            false => {
                "The unproven keys were omitted, because a lost write may have changed them. Use \
                 --keep-unproven to include them."
            }
        };
        let users = match self.has_authentication {
            true => {
                "Authentication is enabled, but old users, passwords and permissions may reappear: check \
                 them before clients connect."
            }
            false => {
                "Authentication is DISABLED in the snapshot, but may have been enabled before: set it up \
                 before clients connect."
            }
        };
        let all = [
            (!self.is_complete(), "The snapshot has no earlier revisions."),
            (!self.unproven_keys.is_empty(), unproven),
            (self.may_lack_other_keys, "More keys may be missing, but their names could not be recovered."),
            (self.has_unproven_leases, "Leases may be missing, and revoked leases may reappear."),
            (self.has_unproven_users, users),
        ];
        all.into_iter().filter_map(|(applies, line)| applies.then_some(line))
    }
}

fn quoted(key: &[u8]) -> String {
    str::from_utf8(key).map_or_else(|_| format!("\"{}\"", key.escape_ascii()), |text| format!("{text:?}"))
}
