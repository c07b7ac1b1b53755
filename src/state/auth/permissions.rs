//! Computes the key ranges that a user may read and write, merged from all of the user's roles.

use bytes::Bytes;

use crate::base::prefix::KeySpan;
use crate::wire::authpb::Permission;
use crate::wire::authpb::permission::Type;

/// The kind of access to a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Access {
    Read,
    Write,
}

/// Sorted key ranges that neither overlap nor touch.
#[derive(Clone, Debug, Default, PartialEq)]
struct Spans(Vec<KeySpan>);

#[derive(Clone, Debug, Default, PartialEq)]
pub struct Permissions {
    read: Spans,
    write: Spans,
}

/// Converts etcd's `key` and `range_end` to a half-open range. For a single key, the range ends at the next possible
/// key.
fn span(key: &Bytes, range_end: &Bytes) -> KeySpan {
    let end = match range_end.as_ref() {
        [] => Some([key.as_ref(), &[0]].concat().into()),
        [0] => None,
        _ => Some(range_end.clone()),
    };
    (key.clone(), end)
}

/// Checks whether the range end `end` comes before the range end `excluded`. `None` means unbounded, and comes after
/// all keys.
fn is_before(end: Option<&Bytes>, excluded: Option<&Bytes>) -> bool {
    match (end, excluded) {
        (Some(end), Some(excluded)) => end < excluded,
        (end, None) => end.is_some(),
        (None, Some(_)) => false,
    }
}

impl Spans {
    fn merge(mut spans: Vec<KeySpan>) -> Self {
        spans.sort();
        let mut merged: Vec<KeySpan> = Vec::with_capacity(spans.len());
        for (from, to) in spans {
            match merged.last_mut() {
                Some((_, last)) if !is_before(last.as_ref(), Some(&from)) => {
                    if is_before(last.as_ref(), to.as_ref()) {
                        *last = to;
                    }
                }
                _ => merged.push((from, to)),
            }
        }
        Self(merged)
    }

    fn covers(&self, (from, to): &KeySpan) -> bool {
        let next = self.0.partition_point(|(begin, _)| begin <= from);
        let Some((_, end)) = next.checked_sub(1).map(|index| &self.0[index]) else { return false };
        is_before(Some(from), end.as_ref()) && !is_before(end.as_ref(), to.as_ref())
    }
}

impl Permissions {
    pub fn of<'a>(permissions: impl Iterator<Item = &'a Permission> + Clone) -> Self {
        let of = |excluded: Type| {
            // etcd can store a permission of an unknown type. Such a permission allows nothing.
            let allows = move |granted_permission: &&Permission| {
                Type::try_from(granted_permission.perm_type).is_ok_and(|kind| kind != excluded)
            };
            let wanted = permissions.clone().filter(allows);
            Spans::merge(wanted.map(|permission| span(&permission.key, &permission.range_end)).collect())
        };
        Self { read: of(Type::Write), write: of(Type::Read) }
    }

    pub fn readable(&self) -> &[KeySpan] {
        &self.read.0
    }

    pub fn allow(&self, key: &Bytes, range_end: &Bytes, access: Access) -> bool {
        let spans = if access == Access::Read { &self.read } else { &self.write };
        spans.covers(&span(key, range_end))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Generates keys from a small set, so that ranges often overlap.
    fn key() -> impl Strategy<Value = Bytes> {
        proptest::collection::vec(prop_oneof![Just(b'a'), Just(b'b'), Just(0)], 1..3).prop_map(Into::into)
    }

    fn end() -> impl Strategy<Value = Bytes> {
        prop_oneof![Just(Bytes::new()), Just(Bytes::from_static(b"\0")), key()]
    }

    fn contains((from, to): &KeySpan, key: &[u8]) -> bool {
        from.as_ref() <= key && to.as_ref().is_none_or(|to| key < to.as_ref())
    }

    proptest! {
        #![proptest_config(crate::tests::seeds::properties(256))]

        #[test]
        fn a_range_needs_permission_for_each_key(
            granted in proptest::collection::vec((key(), end(), 0..3), 0..6),
            (requested, requested_end) in (key(), end()),
        ) {
            let granted: Vec<_> = granted
                .into_iter()
                .map(|(key, range_end, perm_type)| Permission { perm_type, key, range_end })
                .collect();
            let permissions = Permissions::of(granted.iter());
            let wanted = span(&requested, &requested_end);
            prop_assume!(wanted.1.as_ref().is_none_or(|to| *to > wanted.0));
            // Enumerate all keys of up to four letters, and one key that sorts after all of them.
            let letters = [0, b'a', b'b', 0xff];
            let mut keys = vec![vec![0xff; 9]];
            let mut last = vec![Vec::new()];
            for _ in 0..4 {
                last = last.iter().flat_map(|key: &Vec<u8>| letters.map(|letter| [&key[..], &[letter]].concat())).collect();
                keys.extend(last.clone());
            }
            for (access, excluded) in [(Access::Read, Type::Write), (Access::Write, Type::Read)] {
                let spans: Vec<_> = granted.iter().filter(|one| one.perm_type() != excluded).map(|one| span(&one.key, &one.range_end)).collect();
                let expected = keys.iter().filter(|key| contains(&wanted, key)).all(|key| spans.iter().any(|span| contains(span, key)));
                prop_assert_eq!(permissions.allow(&requested, &requested_end, access), expected, "{:?} of {:?}", wanted, spans);
            }
        }
    }
}
