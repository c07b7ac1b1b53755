//! Computes the space used under each *child* of a key prefix, which is the prefix extended to the next separator. It
//! reads only the index, so writes need not maintain totals. Searching key names scans the index in the same way.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use bytes::Bytes;

use super::history::Version;
use super::read::Snapshot;
use super::tree::Entry;
use crate::base::ids::Revision;
use crate::base::prefix::{self, KeySpan};
use crate::base::yielding::YieldCounter;
use crate::wire::usage::{Share, SpaceResponse};

/// A prefix or key longer than this is truncated in the response.
pub(crate) const MAX_NAME_BYTES: usize = 1 << 10;
/// The size assumed for a superseded pair of unknown length. The index omits the length from this size up.
const HUGE_PAIR_BYTES: usize = 16 << 20;
/// The number of levels that a space overview may descend, for example from the empty prefix through `/` to
/// `/registry/`.
const OVERVIEW_LEVELS: usize = 2;

impl Snapshot {
    /// Returns the keys in the index that are in both `wanted` and `spans`, each with whether it currently exists.
    /// `spans` must be sorted and must not overlap.
    pub(crate) fn key_names<'a>(
        &'a self,
        wanted: &'a KeySpan,
        spans: &'a [KeySpan],
    ) -> impl Iterator<Item = (&'a [u8], bool)> {
        self.entries(wanted, spans).map(|entry| (entry.key(), !entry.history().newest.is_tombstone()))
    }

    fn entries<'a>(&'a self, wanted: &'a KeySpan, spans: &'a [KeySpan]) -> impl Iterator<Item = Entry<'a>> {
        spans.iter().flat_map(move |(from, to)| {
            let to = [to, &wanted.1].into_iter().flatten().min();
            // Skip the empty key, which is the marker of `--bump-revision` and invisible to clients.
            self.view
                .tree
                .range(from.max(&wanted.0), to.map(|to| &to[..]))
                .skip_while(|entry| entry.key().is_empty())
        })
    }

    /// Returns the `limit` child prefixes of `prefix` that use the most space. Only keys in `spans` count. `spans` must
    /// be sorted and must not overlap.
    pub(crate) fn space(&self, prefix: &[u8], spans: &[KeySpan], limit: usize) -> SpaceResponse {
        let wanted = prefix::span(prefix);
        let (mut largest, steps) = (Largest::new(limit), YieldCounter::new(true));
        let mut child: Option<(&[u8], Share)> = None;
        for entry in self.entries(&wanted, spans) {
            let name = prefix::child(entry.key(), prefix.len());
            if let Some((name, share)) = child.take_if(|(before, _)| *before != name) {
                largest.add(name, share);
            }
            add_key(&mut child.get_or_insert((name, Share::default())).1, entry, self.compacted(), &steps);
        }
        if let Some((name, share)) = child {
            largest.add(name, share);
        }
        largest.finish(prefix)
    }

    /// Returns the child prefixes of `prefix` (its extensions to the next separator) that use the most space, but
    /// replaces a child that uses at least 90% of the space with its own children.
    pub(crate) fn space_overview(&self, prefix: &[u8], spans: &[KeySpan], limit: usize) -> SpaceResponse {
        let (mut space, mut parent_bytes) = (self.space(prefix, spans, limit), prefix.len());
        for _ in 0..OVERVIEW_LEVELS {
            let (Some(total), Some(first)) = (&space.total, space.children.first()) else { break };
            let has_children = first.prefix.ends_with(b"/") && first.prefix.len() > parent_bytes;
            if !has_children || bytes(first) * 10 < bytes(total) * 9 {
                break;
            }
            let parent = space.children.remove(0).prefix;
            let below = self.space(&parent, spans, limit);
            space.children.extend(below.children);
            space.children.sort_by_key(|child| Reverse(bytes(child)));
            let dropped = space.children.split_off(limit.min(space.children.len()));
            space.other_children += below.other_children + dropped.len() as i64;
            dropped
                .iter()
                .chain(&below.others)
                .for_each(|share| add(space.others.get_or_insert_default(), share));
            parent_bytes = parent.len();
        }
        space
    }
}

/// The largest child prefixes found so far, and the combined usage of all smaller ones.
struct Largest<'a> {
    limit: usize,
    children: BTreeMap<(Reverse<i64>, &'a [u8]), Share>,
    total: Share,
    others: Share,
    other_children: i64,
}

impl<'a> Largest<'a> {
    fn new(limit: usize) -> Self {
        let (total, others) = Default::default();
        Self { limit, children: BTreeMap::new(), total, others, other_children: 0 }
    }

    fn add(&mut self, name: &'a [u8], share: Share) {
        // Skip a child whose versions were all dropped by a compaction that has not pruned them from the index yet.
        if bytes(&share) == 0 {
            return;
        }
        add(&mut self.total, &share);
        self.children.insert((Reverse(bytes(&share)), name), share);
        if self.children.len() > self.limit
            && let Some((_, smallest)) = self.children.pop_last()
        {
            add(&mut self.others, &smallest);
            self.other_children += 1;
        }
    }

    fn finish(self, prefix: &[u8]) -> SpaceResponse {
        let with_prefix = |name: &[u8], share| Share {
            prefix: Bytes::copy_from_slice(&name[..name.len().min(MAX_NAME_BYTES)]),
            ..share
        };
        SpaceResponse {
            header: None,
            total: Some(with_prefix(prefix, self.total)),
            children: self.children.into_iter().map(|((_, name), share)| with_prefix(name, share)).collect(),
            others: Some(self.others),
            other_children: self.other_children,
        }
    }
}

fn add_key(share: &mut Share, entry: Entry<'_>, compacted: Revision, steps: &YieldCounter) {
    let history = entry.history();
    let length = |version: &Version| match version.location.length() {
        // A deletion is stored with its key.
        0 if version.is_tombstone() => entry.key().len(),
        0 => HUGE_PAIR_BYTES,
        length => length,
    };
    for version in history.versions() {
        steps.step();
        if version == history.newest && !version.is_tombstone() {
            share.keys += 1;
            share.live_bytes += length(&version) as i64;
        } else if history.survives(version.modified(), compacted) {
            share.history_bytes += length(&version) as i64;
        }
    }
}

fn add(sum: &mut Share, share: &Share) {
    sum.keys += share.keys;
    sum.live_bytes += share.live_bytes;
    sum.history_bytes += share.history_bytes;
}

fn bytes(share: &Share) -> i64 {
    share.live_bytes + share.history_bytes
}
