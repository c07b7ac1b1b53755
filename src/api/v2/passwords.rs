//! Remembers which passwords bcrypt has accepted, because a v2 client sends its password with every request. Only that
//! computation is saved: each request still looks up its user and permissions after a read barrier.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use aws_lc_rs::{constant_time, hmac};
use parking_lot::Mutex;

/// The key of all digests, which exists only in this process.
static KEY: LazyLock<hmac::Key> =
    LazyLock::new(|| hmac::Key::new(hmac::HMAC_SHA256, &rand::random::<[u8; 32]>()));

/// A keyed digest of a password and of the stored hash that it is checked against. Because it covers that hash, the
/// digest of a replaced password never matches.
pub(super) struct PasswordDigest(hmac::Tag);

/// The digest of each user's last accepted password. All threads share the digests, behind a lock that is held for one
/// lookup.
#[derive(Default)]
pub(crate) struct AcceptedPasswords(Mutex<Accepted>);

#[derive(Default)]
struct Accepted {
    /// The auth revision at which the passwords were accepted. Keeping only one revision limits the digests to one per
    /// existing user.
    revision: u64,
    digests: BTreeMap<String, PasswordDigest>,
}

impl PasswordDigest {
    pub fn new(password: &str, stored_hash: &[u8]) -> Self {
        let mut context = hmac::Context::with_key(&KEY);
        context.update(&stored_hash.len().to_be_bytes());
        context.update(stored_hash);
        context.update(password.as_bytes());
        Self(context.sign())
    }
}

impl AcceptedPasswords {
    /// Returns whether this password of `user` has been accepted at the auth revision `revision`.
    ///
    /// Any other password discards the user's digest. Otherwise, a client could test guesses without waiting for
    /// bcrypt, since every guess that is not accepted at once would be wrong.
    pub(super) fn confirm(&self, user: &str, digest: &PasswordDigest, revision: u64) -> bool {
        let mut accepted = self.0.lock();
        accepted.advance_to(revision);
        let Some(known) = accepted.digests.get(user) else { return false };
        let is_equal = constant_time::verify_slices_are_equal(known.0.as_ref(), digest.0.as_ref()).is_ok();
        if !is_equal {
            accepted.digests.remove(user);
        }
        is_equal
    }

    /// Records a password that bcrypt has accepted for the users of the auth revision `revision`.
    pub(super) fn insert(&self, user: &str, digest: PasswordDigest, revision: u64) {
        let mut accepted = self.0.lock();
        accepted.advance_to(revision);
        if accepted.revision == revision {
            accepted.digests.insert(user.to_owned(), digest);
        }
    }
}

impl Accepted {
    fn advance_to(&mut self, revision: u64) {
        if revision > self.revision {
            *self = Self { revision, digests: BTreeMap::new() };
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn digest(password: &str, hash: &str) -> PasswordDigest {
        PasswordDigest::new(password, hash.as_bytes())
    }

    fn with_secret() -> AcceptedPasswords {
        let passwords = AcceptedPasswords::default();
        passwords.insert("app", digest("secret", "hash"), 5);
        passwords
    }

    #[test]
    fn only_the_same_user_password_hash_and_revision_are_confirmed() {
        for (user, password, hash, revision, is_confirmed) in [
            ("app", "secret", "hash", 5, true),
            ("other", "secret", "hash", 5, false),
            ("app", "wrong", "hash", 5, false),
            ("app", "secret", "new hash", 5, false),
            ("app", "hsecret", "has", 5, false),
            ("app", "secret", "hash", 6, false),
        ] {
            let found = with_secret().confirm(user, &digest(password, hash), revision);
            assert_eq!(found, is_confirmed, "{user} {password} {hash} {revision}");
        }
    }

    #[test]
    fn after_a_wrong_password_the_correct_one_needs_bcrypt_again() {
        let passwords = with_secret();
        let confirmed = ["secret", "secret", "wrong", "secret"]
            .map(|sent| passwords.confirm("app", &digest(sent, "hash"), 5));
        assert_eq!(confirmed, [true, true, false, false]);
    }

    #[test]
    fn a_check_that_ends_after_users_have_changed_is_not_remembered() {
        let passwords = with_secret();
        passwords.insert("late", digest("secret", "hash"), 4);
        assert!(!passwords.confirm("late", &digest("secret", "hash"), 5));
    }
}
