//! Adds up the space that the children of a prefix take. It reads only the index, so writes keep no totals for it.
//! The search for a part of a name walks the index in the same way.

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

/// A longer name is cut in the answer.
pub(crate) const MAX_NAME_BYTES: usize = 1 << 10;
/// The index does not know the length of an old pair of this size or more.
const HUGE_PAIR_BYTES: usize = 16 << 20;
/// An overview goes down this number of levels, as from all keys to `/registry/`.
const OVERVIEW_LEVELS: usize = 2;

impl Snapshot {
    /// The keys of the index that are both in `wanted` and in `spans`, and whether each exists now. The spans are sorted
    /// and do not overlap.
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
            // The empty key is the mark of a raised revision, which no client sees.
            self.view
                .tree
                .range(from.max(&wanted.0), to.map(|to| &to[..]))
                .skip_while(|entry| entry.key().is_empty())
        })
    }

    /// The `limit` largest children of `prefix`. Only keys in `spans` count, which are sorted and do not overlap.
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

    /// Like `space`, but a child that takes nine tenths is replaced by its own children.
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

/// The largest children so far, and the sum of the others.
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
        // A compaction has ended all versions, but has not reached these keys yet.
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
