//! Finds the state at one moment, from a base and the segments after it. The objects are read twice. The first pass
//! checks them, and learns which change of each key is the newest. The second returns these changes. So values never
//! stay in memory, and a restored store gets no history.

mod rescue;

use std::collections::{BTreeMap, HashMap};

use bytes::Bytes;
use prost::Message;

use super::change_log::MAX_HOLE;
use super::full_backup::EffectHash;
use super::records::{self, Effect, RestorePoint};
use super::{Archive, Error, FullBackup, ObjectDefect, Segment, names};
use crate::base::ids::FullRevision;
use crate::storage::{StoredChange, Table, TableWrite};
use crate::wire::KeyValue;

/// A segment with its entries.
type ReadSegment = Result<(Segment, Vec<(RestorePoint, Bytes)>), Error>;

/// Where a replay ends. It takes every command before the first one that is beyond a bound. An unsure time is never
/// beyond a bound.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Bounds {
    pub index: u64,
    pub revision: i64,
    pub time: i64,
}

impl Bounds {
    pub const NONE: Self = Self { index: u64::MAX, revision: i64::MAX, time: i64::MAX };

    pub fn contains(&self, point: &RestorePoint) -> bool {
        point.index <= self.index && point.revision <= self.revision && point.time <= self.time
    }
}

/// The result of the first pass.
pub(crate) struct Replay {
    pub full_backup: FullBackup,
    /// The number of the last segment that was read.
    pub last_segment: u64,
    /// May be within an entry. The revision is then below that of the entry.
    pub point: RestorePoint,
    pub has_reached_bound: bool,
    /// The newest moment with a sure time. An empty segment is one, too.
    pub last_reliable: Option<RestorePoint>,
    /// Whether the result has effects that follow `last_sure`.
    pub has_unreliable_effects: bool,
    /// The sure moment that was beyond the bound of time.
    pub next_reliable: Option<RestorePoint>,
    /// The segment that ended the replay before its bounds did.
    pub broken_by: Option<Error>,
    /// The first segment of each hole that was passed, because it had no entries.
    pub skipped_holes: Vec<u64>,
    /// After a rescue: the segments that were applied.
    rescued_segments: Option<Vec<u64>>,
    rows: BTreeMap<(Table, Bytes), Bytes>,
    /// The newest change of each key that exists, and the size of its pair.
    live: HashMap<Box<[u8]>, (FullRevision, u64)>,
}

impl Archive {
    /// The first pass, from a base to the segment `last` at most. `read` is called for each part and segment.
    ///
    /// # Errors
    /// A flaw of the base, or an invalid record; errors of the target.
    pub fn replay(
        &self,
        full_backup: &FullBackup,
        last: u64,
        bounds: Bounds,
        on_read: &dyn Fn(),
    ) -> Result<Replay, Error> {
        self.check_segment_of(full_backup)?;
        let mut replay = Replay::starting_at(full_backup);
        self.read_full_backup(full_backup, on_read, &mut |name, effect| {
            replay.apply(effect).map_err(|reason| Error::damaged(name, reason))
        })?;
        for segment in self.chain(full_backup, last) {
            let (segment, entries) = match segment {
                Err(defect) if defect.is_defect() => return Ok(Replay { broken_by: Some(defect), ..replay }),
                segment => segment?,
            };
            on_read();
            replay.skipped_holes.extend(Some(replay.last_segment + 1).filter(|next| *next < segment.number));
            replay.last_segment = segment.number;
            if !replay
                .apply_segment(&segment, entries, bounds)
                .map_err(|reason| Error::damaged(&segment.name(), reason))?
            {
                return Ok(Replay { has_reached_bound: true, ..replay });
            }
        }
        Ok(replay)
    }

    /// The second pass. `take` gets the newest change of each key that `is_wanted`, in the order of revisions.
    ///
    /// # Errors
    /// Those of `take` and of the target; a flaw of an object that has changed since the first pass.
    pub fn read_pairs(
        &self,
        replay: &Replay,
        is_wanted: &dyn Fn(&[u8]) -> bool,
        on_change: &mut dyn FnMut(StoredChange) -> Result<(), Error>,
    ) -> Result<(), Error> {
        let mut wanted: Vec<_> =
            replay.live.iter().filter(|(key, _)| is_wanted(key)).map(|(_, (at, _))| *at).collect();
        wanted.sort_unstable();
        let mut wanted = wanted.into_iter().peekable();
        let mut on_effect = |_name: &str, effect: Effect| match effect {
            Effect::Change(change) if wanted.next_if_eq(&change.at).is_some() => on_change(change),
            _ => Ok(()),
        };
        // If a rescue needs a part that is lost only now, its pairs are missed below.
        let mut on_defect = |defect| if replay.rescued_segments.is_some() { Ok(()) } else { Err(defect) };
        self.read_parts(&replay.full_backup, &|| (), &mut on_defect, &mut on_effect)?;
        for segment in self.applied_segments(replay) {
            let (segment, entries) = segment?;
            let name = segment.name();
            for (_, mut effects) in entries {
                while !effects.is_empty() {
                    on_effect(
                        &name,
                        records::take_effect(&mut effects).map_err(|reason| Error::damaged(&name, reason))?,
                    )?;
                }
            }
        }
        match wanted.next() {
            Some(at) => Err(Error::damaged(
                &replay.full_backup.name(),
                format!("revision {} is out of order", at.main),
            )),
            None => Ok(()),
        }
    }

    /// Passes each change between the base of a replay and its moment to `take`, in the order of revisions.
    pub fn read_changes(
        &self,
        replay: &Replay,
        on_change: &mut dyn FnMut(StoredChange),
    ) -> Result<(), Error> {
        for segment in self.applied_segments(replay) {
            for (_, mut effects) in segment?.1 {
                // The replay has checked these records, so only their end fails.
                while let Ok(effect) = records::take_effect(&mut effects) {
                    if let Effect::Change(change) = effect
                        && change.at.main.0 <= replay.point.revision
                    {
                        on_change(change);
                    }
                }
            }
        }
        Ok(())
    }

    /// The `state_hash` of the result.
    pub fn hash_of(&self, replay: &Replay) -> Result<String, Error> {
        let mut hash = EffectHash::default();
        replay.rows().for_each(|row| hash.add(&Effect::Row(row)));
        self.read_pairs(replay, &|_| true, &mut |change| {
            hash.add(&Effect::Change(change));
            Ok(())
        })?;
        Ok(hash.finish())
    }

    /// Reads a whole base, and compares its hash with the recorded one.
    pub fn check_full_backup(&self, full_backup: &FullBackup) -> Result<(), Error> {
        self.check_segment_of(full_backup)?;
        let mut hash = EffectHash::default();
        self.read_full_backup(full_backup, &|| (), &mut |_name, effect| {
            hash.add(&effect);
            Ok(())
        })?;
        let is_same = hash.finish() == self.recorded_hash(full_backup)?;
        if is_same {
            Ok(())
        } else {
            Err(Error::damaged(&full_backup.name(), "its hash does not match the server's"))
        }
    }

    /// Reads the segments from a base to `last`, and checks that they continue it.
    pub fn check_change_log(&self, full_backup: &FullBackup, last: u64) -> Result<(), Error> {
        self.chain(full_backup, last).try_for_each(|read| read.map(drop))
    }

    /// The segments that the first pass has applied.
    fn applied_segments<'a>(&'a self, replay: &'a Replay) -> Box<dyn Iterator<Item = ReadSegment> + 'a> {
        match &replay.rescued_segments {
            Some(numbers) => {
                Box::new(self.read_segments(replay.full_backup.timeline, numbers.iter().copied()))
            }
            None => Box::new(self.chain(&replay.full_backup, replay.last_segment)),
        }
    }

    /// The segments after a base. Each must continue the one before it, or follow a hole without entries.
    fn chain(&self, full_backup: &FullBackup, last: u64) -> impl Iterator<Item = ReadSegment> {
        let (mut previous, run, mut log_bytes) =
            (full_backup.header.segment.clone(), full_backup.header.run, full_backup.header.log_bytes);
        let mut reads = self.read_segments(full_backup.timeline, full_backup.number + 1..=last);
        std::iter::from_fn(move || {
            let mut hole = None;
            for (_, read) in (0..MAX_HOLE).zip(&mut reads) {
                let (segment, entries) = match read {
                    Ok(read) => read,
                    Err(defect) if defect.is_defect() && !defect.is_key_mismatch() => {
                        hole.get_or_insert(defect);
                        continue;
                    }
                    Err(error) => return Some(Err(error)),
                };
                let is_linked =
                    segment.header.previous.as_ref() == Some(&previous) && segment.header.run == run;
                // After a hole, the digest of the previous segment is unknown. But `log_bytes` counts all entries so
                // far, and so shows whether the lost segments had any.
                match hole {
                    Some(defect) if !segment.follows_without_gap(run, log_bytes) => return Some(Err(defect)),
                    None if !is_linked => return Some(Err(ObjectDefect::OutOfChain.at(&segment.name()))),
                    _ => (previous, log_bytes) = (segment.digest.clone(), segment.header.log_bytes),
                }
                return Some(Ok((segment, entries)));
            }
            hole.map(Err)
        })
    }

    /// Checks that a base was taken at its segment, because one from another backup could have the same name. A lost
    /// segment is no error, because the base has all its effects.
    fn check_segment_of(&self, full_backup: &FullBackup) -> Result<(), Error> {
        match self.segment(full_backup.timeline, full_backup.number) {
            Ok(segment) if segment.digest != full_backup.header.segment => {
                Err(ObjectDefect::OutOfChain.at(&names::manifest(full_backup.timeline, full_backup.number)))
            }
            Err(error) if !error.is_defect() => Err(error),
            _ => Ok(()),
        }
    }
}

impl Replay {
    /// The number of keys that exist.
    pub fn keys(&self) -> usize {
        self.live.len()
    }

    /// The size of their encoded pairs.
    pub fn pair_bytes(&self) -> u64 {
        self.live.values().map(|(_, bytes)| bytes).sum()
    }

    /// The rows of leases, users and roles.
    pub fn rows(&self) -> impl Iterator<Item = TableWrite> {
        let rows = self.rows.clone().into_iter();
        rows.map(|((table, key), value)| TableWrite { table, key, value: Some(value) })
    }

    pub fn add_row(&mut self, row: TableWrite) {
        self.rows.extend(row.value.map(|value| ((row.table, row.key), value)));
    }

    /// The moment of a base, without its content yet.
    fn starting_at(full_backup: &FullBackup) -> Self {
        Self {
            full_backup: full_backup.clone(),
            last_segment: full_backup.number,
            point: full_backup.header.end,
            has_reached_bound: false,
            last_reliable: Some(full_backup.header.end).filter(|_| !full_backup.header.is_end_unreliable),
            has_unreliable_effects: full_backup.header.is_end_unreliable,
            next_reliable: None,
            broken_by: None,
            skipped_holes: Vec::new(),
            rescued_segments: None,
            rows: BTreeMap::new(),
            live: HashMap::new(),
        }
    }

    /// Applies the entries of a segment. Returns `false` if a bound is reached.
    fn apply_segment(
        &mut self,
        segment: &Segment,
        entries: Vec<(RestorePoint, Bytes)>,
        bounds: Bounds,
    ) -> Result<bool, &'static str> {
        let times = &segment.header.times;
        for (after, mut effects) in entries {
            if after.index > bounds.index
                || (times.is_reliable(after.index) && !self.advance_time(after, bounds))
            {
                return Ok(false);
            }
            self.has_unreliable_effects |= !effects.is_empty() && !times.is_reliable(after.index);
            let mut revision = self.point.revision;
            while !effects.is_empty() {
                let effect = records::take_effect(&mut effects)?;
                if let Effect::Change(change) = &effect {
                    // An entry may have several commands, and the bound may lie between them. A command's keys come
                    // before its rows, so stopping at its first key takes no part of it.
                    if change.at.main.0 > bounds.revision {
                        return Ok(false);
                    }
                    revision = revision.saturating_add((change.at.sub == 0).into());
                    if change.at.main.0 != revision {
                        return Err("it lacks a revision");
                    }
                }
                self.apply(effect)?;
                self.point = RestorePoint { revision, ..after };
            }
            if after.revision != revision {
                return Err("it lacks a revision");
            }
            self.point = after;
        }
        if !self.point.is_same_entry(&segment.header.end) {
            return Err("it lacks an entry");
        }
        Ok(times.is_end_unreliable || self.advance_time(segment.header.end, bounds))
    }

    /// Notes a moment with a sure time. Returns whether that is within the bounds.
    fn advance_time(&mut self, reliable: RestorePoint, bounds: Bounds) -> bool {
        if reliable.time > bounds.time {
            self.next_reliable = Some(reliable);
        } else {
            (self.last_reliable, self.has_unreliable_effects) = (Some(reliable), false);
        }
        self.next_reliable.is_none()
    }

    /// Keys and rows are copied, because a slice would keep its whole object in memory.
    fn apply(&mut self, effect: Effect) -> Result<(), &'static str> {
        match effect {
            Effect::Change(StoredChange { at, tombstone, pair }) => {
                let bytes = pair.len() as u64;
                let key = KeyValue::decode(pair).or(Err("a key-value pair is invalid"))?.key;
                match tombstone {
                    true => self.live.remove(&*key),
                    false => self.live.insert(Box::from(&*key), (at, bytes)),
                };
            }
            Effect::Row(TableWrite { table, key, value: None }) => drop(self.rows.remove(&(table, key))),
            Effect::Row(TableWrite { table, key, value: Some(value) }) => {
                self.rows.insert((table, Bytes::copy_from_slice(&key)), Bytes::copy_from_slice(&value));
            }
        }
        Ok(())
    }
}
