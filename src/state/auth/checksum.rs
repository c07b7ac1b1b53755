//! The checksum over all users and roles, which members compare to detect divergence. The algorithm must not change,
//! because members of different releases compare it.
//!
//! It omits whatever may differ between healthy members that were migrated from etcd: the auth revision, the order and
//! duplicates of permissions, and password hashes that etcd created. Up to etcd 3.4, each member chose its own salt.

use std::collections::BTreeSet;

use super::{Auth, UserDirectory};
use crate::base::ids::LogIndex;
use crate::base::recent_checksums::RecentChecksums;
use crate::storage::checksum;

/// The prefix of password hashes from Go's bcrypt, which etcd uses. Decklog's hashes start with `$2b$`.
const ETCD_HASH_PREFIX: &[u8] = b"$2a$";

impl Auth {
    /// Resets the checksum history after users and roles were loaded. `index` is the last entry that they include.
    pub(crate) fn start_checksums(&self, index: LogIndex) {
        *self.checksums.lock() = RecentChecksums::starting_at(index, auth_checksum(&self.now()));
    }

    /// Records the new checksum after the entry at `index` has changed users or roles.
    pub(crate) fn record_checksum(&self, index: LogIndex) {
        let auth_checksum = auth_checksum(&self.now());
        self.checksums.lock().record(index, auth_checksum);
    }

    /// Returns the checksum of users and roles after the applied entry at `index`, or `None` if that entry is too old.
    pub(crate) fn checksum_after(&self, index: LogIndex) -> Option<u64> {
        self.checksums.lock().after(index)
    }
}

fn auth_checksum(directory: &UserDirectory) -> u64 {
    let mut hashes = BTreeSet::from([hash(&[b"enabled", &[u8::from(directory.is_enabled())]])]);
    for user in directory.users() {
        let password =
            if user.password.starts_with(ETCD_HASH_PREFIX) { ETCD_HASH_PREFIX } else { &user.password[..] };
        hashes.insert(hash(&[b"user", &user.name, password]));
        hashes.extend(user.roles.iter().map(|role| hash(&[b"grant", &user.name, role.as_bytes()])));
    }
    for role in directory.roles() {
        hashes.insert(hash(&[b"role", &role.name]));
        for granted in &role.key_permission {
            let access = granted.perm_type.to_be_bytes();
            hashes.insert(hash(&[b"permission", &role.name, &granted.key, &granted.range_end, &access]));
        }
    }
    hashes.into_iter().fold(0, u64::wrapping_add)
}

fn hash(parts: &[&[u8]]) -> u64 {
    parts.iter().fold(0, |before, part| checksum::mix_bits(before ^ u64::from(checksum::of(&[part]))))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::authpb::{Permission, Role, User};

    fn checksum_with(revision: u64, password: &'static str, keys: [&'static str; 2]) -> u64 {
        let user =
            User { name: "u".into(), password: password.into(), roles: vec!["r".into()], options: None };
        let permissions = keys.map(|key| Permission { key: key.into(), ..Permission::default() });
        let role = Role { name: "r".into(), key_permission: permissions.into() };
        auth_checksum(&UserDirectory::new(true, revision, vec![user], vec![role]))
    }

    #[test]
    fn the_checksum_is_stable_and_ignores_harmless_differences() {
        let usual = checksum_with(5, "$2a$salt", ["a", "b"]);
        assert_eq!(usual, 0x3308_f0b1_e6af_a84c);
        assert_eq!(usual, checksum_with(6, "$2a$pepper", ["b", "a"]));
        assert_ne!(usual, checksum_with(5, "$2a$salt", ["a", "c"]));
        assert_ne!(checksum_with(5, "$2b$old", ["a", "b"]), checksum_with(5, "$2b$new", ["a", "b"]));
    }
}
