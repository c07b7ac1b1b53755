//! The sum over all users and roles, which members compare. Its rule must not change, because releases compare it with
//! each other. It leaves out what may differ between healthy members that came from etcd: the revision, the order and
//! repetition of permissions, and the passwords that etcd has hashed. Up to etcd 3.4, each member chose its own salt.

use std::collections::BTreeSet;

use super::{Auth, UserDirectory};
use crate::base::ids::LogIndex;
use crate::base::recent_checksums::RecentChecksums;
use crate::storage::checksum;

/// The beginning of a hash from Go's bcrypt. Decklog's hashes begin with `$2b$`.
const ETCD_HASH_PREFIX: &[u8] = b"$2a$";

impl Auth {
    /// Notes that users and roles were loaded as of this entry.
    pub(crate) fn start_checksums(&self, index: LogIndex) {
        *self.checksums.lock() = RecentChecksums::starting_at(index, auth_checksum(&self.now()));
    }

    /// Notes that this entry has changed users or roles.
    pub(crate) fn record_checksum(&self, index: LogIndex) {
        let auth_checksum = auth_checksum(&self.now());
        self.checksums.lock().record(index, auth_checksum);
    }

    /// See `RecentSums::after`.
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
