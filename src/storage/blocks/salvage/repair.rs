//! Repairs a value that has one corrupt byte, if the WAL still contains the put that wrote it.
//!
//! A WAL entry records neither its revision nor whether its transaction succeeded, so a value from the WAL is only a
//! candidate. It is accepted if it has the same key, differs from the stored value in exactly one byte, and makes the
//! stored checksum valid again. The checksum alone is not enough: all values of equal length that end in their own
//! CRC32C give a block the same checksum. Such values differ in more than one byte, so the one-byte rule excludes them.

use std::collections::{HashMap, HashSet};

use bytes::{Buf, Bytes};
use prost::Message;

use super::super::block::{self, CHANGE_BYTES};
use crate::storage::checksum::{self, CHECKSUM_BYTES};
use crate::wire::KeyValue;

/// For each key, the values of all put requests found in the WAL.
#[derive(Default)]
pub(crate) struct LoggedValues(HashMap<Bytes, HashSet<Bytes>>);

impl LoggedValues {
    pub fn add(&mut self, key: Bytes, value: Bytes) {
        self.0.entry(key).or_default().insert(value);
    }

    /// Tries to repair a block whose checksum is wrong. Returns its original bytes on success.
    pub(super) fn repair_block(&self, sealed: &Bytes) -> Option<Bytes> {
        let mut rest = sealed.get(CHECKSUM_BYTES..)?;
        for _ in 0..rest.try_get_u32_le().ok()? {
            let start = sealed.len() - rest.len() + CHANGE_BYTES;
            block::skip_change(&mut rest)?;
            if let Some(repaired) = self.repair(sealed, &sealed[start..sealed.len() - rest.len()]) {
                return Some(repaired);
            }
        }
        None
    }

    /// Tries to repair a large key-value pair, which has its own checksum. Returns its original bytes on success.
    pub(super) fn repair_pair(&self, sealed: &Bytes) -> Option<Bytes> {
        self.repair(sealed, sealed.get(CHECKSUM_BYTES..)?)
    }

    /// Replaces the value in `pair`, a subslice of `sealed`, with each candidate from the WAL until the checksum of
    /// `sealed` is valid.
    fn repair(&self, sealed: &Bytes, pair: &[u8]) -> Option<Bytes> {
        let KeyValue { key, value, .. } = KeyValue::decode(sealed.slice_ref(pair)).ok()?;
        // Decoding does not copy the value, so its address gives its offset in `sealed`.
        let start = value.as_ptr().addr().checked_sub(sealed.as_ptr().addr())?;
        let (before, after) = (sealed.get(..start)?, sealed.get(start + value.len()..)?);
        let candidates = self.0.get(&key)?.iter().filter(|logged| differ_in_one_byte(logged, &value));
        candidates
            .map(|logged| Bytes::from([before, logged, after].concat()))
            .find(|repaired| checksum::check_owned(repaired.clone(), String::new).is_ok())
    }
}

fn differ_in_one_byte(left: &[u8], right: &[u8]) -> bool {
    left.len() == right.len()
        && left.iter().zip(right).filter(|(left, right)| left != right).take(2).count() == 1
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sealed(value: &[u8]) -> Vec<u8> {
        let pair =
            KeyValue { key: "key".into(), value: value.to_vec().into(), lease: 7, ..KeyValue::default() };
        checksum::seal(&pair.encode_to_vec())
    }

    #[test]
    fn only_the_original_value_repairs_a_pair() {
        let with_checksum = |text: &[u8]| [text, &checksum::of(&[text]).to_le_bytes()].concat();
        let (original, colliding) = (with_checksum(b"written"), with_checksum(b"refused"));
        assert_eq!(sealed(&original)[..CHECKSUM_BYTES], sealed(&colliding)[..CHECKSUM_BYTES]);
        let (mut damaged, mut similar) = (sealed(&original), original.clone());
        let start =
            damaged.windows(original.len()).position(|found| found == original).expect("it has the value");
        damaged[start] ^= 1;
        similar[0] ^= 2;

        let (damaged, mut logged) = (Bytes::from(damaged), LoggedValues::default());
        logged.add("key".into(), colliding.into());
        logged.add("key".into(), similar.into());
        assert_eq!(logged.repair_pair(&damaged), None);
        logged.add("key".into(), original.clone().into());
        assert_eq!(logged.repair_pair(&damaged), Some(sealed(&original).into()));
    }
}
