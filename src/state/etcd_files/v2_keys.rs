//! Tracks which client keys may exist in etcd's v2 store, given a snapshot and the writes that follow it. Converting
//! the data directory to Decklog's format would lose these keys, so a key counts as present unless it is certain to be
//! gone.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::wire::etcd_raft::LoggedV2Request;

/// The v2 directory that holds clients' keys. It cannot be deleted.
const KEYS: &str = "/1";
/// The expiry time for a key that has, or may have, no TTL.
const NEVER: i64 = i64::MAX;

/// The keys that may exist in the v2 store, by their internal path, which includes the `/1` prefix.
pub(super) struct V2Keys(BTreeMap<String, PossibleKey>);

struct PossibleKey {
    /// The key's value, or `None` if it is unknown, for example after a conditional write.
    value: Option<Bytes>,
    /// The latest time at which the key may expire, in nanoseconds since 1970.
    expiry: i64,
}

impl V2Keys {
    pub fn new<'a>(pairs: impl IntoIterator<Item = (&'a str, &'a str)>) -> Self {
        let key = |value: &str| PossibleKey { value: Some(value.to_owned().into()), expiry: NEVER };
        Self(pairs.into_iter().map(|(path, value)| (path.to_owned(), key(value))).collect())
    }

    pub fn apply(&mut self, request: &LoggedV2Request) {
        let path = String::from_utf8_lossy(&request.path).trim_end_matches('/').to_owned();
        let expiry = if request.expiration == 0 { NEVER } else { request.expiration };
        let has_compare = request.previous_index != 0 || !request.previous_value.is_empty();
        let needs_key = request.previous_exists.unwrap_or(has_compare) || request.refresh;
        match request.method.as_str() {
            "SYNC" => self.0.retain(|_, key| key.expiry > request.time),
            // A POST names the new key after the v2 store's index, which is not known here, so use `*` instead.
            "POST" if !request.is_dir => self.record_possible_write(format!("{path}/*"), expiry),
            "PUT" if request.is_dir || needs_key || request.previous_exists.is_some() => {
                let creates_key = !request.is_dir && !needs_key;
                if creates_key || self.0.contains_key(&path) {
                    self.record_possible_write(path, expiry);
                }
            }
            "PUT" => drop(self.0.insert(path, PossibleKey { value: Some(request.value.clone()), expiry })),
            "DELETE" if has_compare => {
                let value = self.0.get(&path).and_then(|key| key.value.as_ref());
                if request.previous_index == 0 && value == Some(&request.previous_value) {
                    self.0.remove(&path);
                }
            }
            "DELETE" if path != KEYS => {
                self.0.remove(&path);
                if request.is_recursive {
                    let prefix = format!("{path}/");
                    self.0.retain(|key, _| !key.starts_with(&prefix));
                }
            }
            _ => {}
        }
    }

    /// Returns the sorted key names as clients see them, without the `/1` prefix.
    pub fn names(&self) -> Vec<&str> {
        self.0.keys().map(|path| path.strip_prefix(KEYS).unwrap_or(path)).collect()
    }

    fn record_possible_write(&mut self, path: String, expiry: i64) {
        let key = self.0.entry(path).or_insert(PossibleKey { value: None, expiry });
        *key = PossibleKey { value: None, expiry: key.expiry.max(expiry) };
    }
}
