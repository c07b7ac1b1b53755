//! The checksum over all users and roles, which members compare to detect divergence. The algorithm must not change,
//! because members of different releases compare it.
//!
//! It omits whatever may differ between healthy members that were migrated from etcd: the auth revision, the order and
//! duplicates of permissions, and password hashes that etcd created. Up to etcd 3.4, each member chose its own salt.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use super::directory::{ROLE, USER};
use super::{Auth, UserDirectory};
use crate::base::ids::LogIndex;
use crate::base::recent_checksums::RecentChecksums;
use crate::storage::{TableWrite, checksum};
use crate::wire::authpb::{Role, User};

/// The prefix of password hashes from Go's bcrypt, which etcd uses. Decklog's hashes start with `$2b$`.
const ETCD_HASH_PREFIX: &[u8] = b"$2a$";

/// The hashes of all users, roles, role grants and permissions. The checksum includes each distinct hash once.
#[derive(Default)]
pub(super) struct AuthHashes {
    /// How often each hash occurs. Different users have the same hash if their names have the same CRC. Without the
    /// counts, deleting one of them would give a wrong checksum, and the members would appear to have diverged.
    counts: BTreeMap<u64, usize>,
    /// The wrapping sum of the keys of `counts`.
    sum: u64,
}

impl Auth {
    /// Resets the checksum history after users and roles were loaded. `index` is the last entry that they include.
    pub(crate) fn start_checksums(&self, index: LogIndex) {
        let auth_checksum = self.hashes.lock().checksum(self.is_enabled());
        *self.checksums.lock() = RecentChecksums::starting_at(index, auth_checksum);
    }

    /// Records the new checksum after the entry at `index` has changed users or roles.
    pub(crate) fn record_checksum(&self, index: LogIndex) {
        let auth_checksum = self.hashes.lock().checksum(self.is_enabled());
        self.checksums.lock().record(index, auth_checksum);
    }

    /// Returns the checksum of users and roles after the applied entry at `index`, or `None` if that entry is too old.
    pub(crate) fn checksum_after(&self, index: LogIndex) -> Option<u64> {
        self.checksums.lock().after(index)
    }
}

impl AuthHashes {
    pub fn of(directory: &UserDirectory) -> Self {
        let mut hashes = Self::default();
        let all = directory.users().flat_map(user_hashes).chain(directory.roles().flat_map(role_hashes));
        all.for_each(|hash| hashes.add(hash));
        hashes
    }

    /// Updates the hashes for a change from `before` to `after`, which wrote each of `rows` once.
    pub fn update(&mut self, before: &UserDirectory, after: &UserDirectory, rows: &[TableWrite]) {
        for row in rows {
            row_hashes(after, row).for_each(|hash| self.add(hash));
            row_hashes(before, row).for_each(|hash| self.remove(hash));
        }
    }

    fn checksum(&self, is_enabled: bool) -> u64 {
        let status = hash(&[b"enabled", &[u8::from(is_enabled)]]);
        if self.counts.contains_key(&status) { self.sum } else { self.sum.wrapping_add(status) }
    }

    fn add(&mut self, hash: u64) {
        let count = self.counts.entry(hash).or_default();
        if *count == 0 {
            self.sum = self.sum.wrapping_add(hash);
        }
        *count += 1;
    }

    fn remove(&mut self, hash: u64) {
        let Entry::Occupied(mut count) = self.counts.entry(hash) else {
            unreachable!("every hash of the directory was added");
        };
        *count.get_mut() -= 1;
        if *count.get() == 0 {
            count.remove();
            self.sum = self.sum.wrapping_sub(hash);
        }
    }
}

/// Returns the hashes of the user or role that `row` names, as `directory` has it.
fn row_hashes<'a>(directory: &'a UserDirectory, row: &TableWrite) -> impl Iterator<Item = u64> + use<'a> {
    let name = |kind: u8| str::from_utf8(row.key.strip_prefix(&[kind])?).ok();
    let user = name(USER).and_then(|name| directory.user(name));
    let role = name(ROLE).and_then(|name| directory.role(name));
    user.into_iter().flat_map(user_hashes).chain(role.into_iter().flat_map(role_hashes))
}

fn user_hashes(user: &User) -> impl Iterator<Item = u64> {
    let password =
        if user.password.starts_with(ETCD_HASH_PREFIX) { ETCD_HASH_PREFIX } else { &user.password[..] };
    let grants = user.roles.iter().map(|role| hash(&[b"grant", &user.name, role.as_bytes()]));
    grants.chain([hash(&[b"user", &user.name, password])])
}

fn role_hashes(role: &Role) -> impl Iterator<Item = u64> {
    let permissions = role.key_permission.iter().map(|granted| {
        let access = granted.perm_type.to_be_bytes();
        hash(&[b"permission", &role.name, &granted.key, &granted.range_end, &access])
    });
    permissions.chain([hash(&[b"role", &role.name])])
}

fn hash(parts: &[&[u8]]) -> u64 {
    parts.iter().fold(0, |before, part| checksum::mix_bits(before ^ u64::from(checksum::of(&[part]))))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::authpb::Permission;

    fn checksum_with(revision: u64, password: &'static str, keys: [&'static str; 2]) -> u64 {
        let user =
            User { name: "u".into(), password: password.into(), roles: vec!["r".into()], options: None };
        let permissions = keys.map(|key| Permission { key: key.into(), ..Permission::default() });
        let role = Role { name: "r".into(), key_permission: permissions.into() };
        AuthHashes::of(&UserDirectory::new(true, revision, vec![user], vec![role])).checksum(true)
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
