//! What one change did to a key, as determined from its value and the previous one.

use super::diff::{Comparison, Version};
use super::scan::{KeyChange, copy_pair};
use crate::kubernetes::{EncryptionKeys, Error, Object};
use crate::wire::KeyValue;

/// The values of a key before and after a change.
pub(super) struct Detail {
    /// `None` if the key was created, or if its previous value is unknown.
    before: Option<DecodedPair>,
    /// `None` if the key was deleted.
    after: Option<DecodedPair>,
    pub lacks_previous_value: bool,
}

struct DecodedPair {
    pair: KeyValue,
    decoded: Result<Option<Object>, Error>,
}

impl Detail {
    pub fn new(change: &KeyChange<'_>, previous: Option<KeyValue>, keys: &EncryptionKeys) -> Self {
        let decode = |pair| DecodedPair { decoded: Object::decode(&pair, keys), pair };
        Self {
            lacks_previous_value: previous.is_none() && !change.is_creation,
            before: previous.map(decode),
            after: (!change.stored.tombstone).then(|| decode(copy_pair(change.stored))),
        }
    }

    /// Checks whether the change set an object's `deletionTimestamp`. The restore point for an undo lies before it.
    pub fn begins_deletion(&self) -> bool {
        matches!(self.objects(), [Some(before), Some(after)] if !before.is_terminating() && after.is_terminating())
    }

    pub fn writer(&self) -> Option<&str> {
        let [before, after] = self.objects();
        let is_comparable = before.is_some() || (self.before.is_none() && !self.lacks_previous_value);
        after.filter(|_| is_comparable)?.writer(before)
    }

    /// Returns why one of the values is not a complete object, although it looks like one.
    pub fn problem(&self) -> Option<&Error> {
        let failure = self.pairs().find_map(|side| side.decoded.as_ref().err());
        failure.or(self.objects().into_iter().flatten().find_map(Object::flaw))
    }

    /// Returns the two values to compare, unless one is unknown or could not be decrypted.
    pub fn comparison(&self) -> Option<Comparison<'_>> {
        let is_ciphertext =
            self.pairs().any(|side| side.decoded.as_ref().is_err_and(Error::concerns_encryption));
        let versions = [&self.before, &self.after]
            .map(|side| side.as_ref().map(|side| Version { bytes: &side.pair.value, object: side.object() }));
        (!self.lacks_previous_value && !is_ciphertext).then_some(Comparison(versions))
    }

    fn pairs(&self) -> impl Iterator<Item = &DecodedPair> {
        self.after.iter().chain(&self.before)
    }

    fn objects(&self) -> [Option<&Object>; 2] {
        [&self.before, &self.after].map(|side| side.as_ref()?.object())
    }
}

impl DecodedPair {
    fn object(&self) -> Option<&Object> {
        self.decoded.as_ref().ok()?.as_ref()
    }
}
