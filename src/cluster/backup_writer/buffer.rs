//! The newest applied entries that are not known to be saved, encoded for segments. When the buffer is full, the oldest
//! entries are lost, and the backup gets a gap. One very large entry does not count, because a large deletion is the
//! write that most needs a backup, and `apply` had all its keys in memory anyway.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::{Condvar, Mutex};

use crate::backup::MAX_OBJECT_BYTES;
use crate::backup::records::{self, EFFECT_BYTES, ENTRY_BYTES, Moment};
use crate::base::ids::{LogPosition, Revision};
use crate::pipeline::apply::AppliedEffects;
use crate::storage::{StoredChange, TableWrite};

/// Entries are kept in chunks of about this size. A chunk is the unit in which they are lost.
const CHUNK_BYTES: usize = 128 << 10;
/// A segment could not hold a larger entry.
const MAX_ENTRY_BYTES: usize = MAX_OBJECT_BYTES / 8 * 7;
/// The buffer knows at most this many series of entries with unsure times. Older ones are joined.
const MAX_UNSURE: usize = 32;

/// The entries between `apply` and the writer. It needs a lock, because `apply` adds entries and the writer takes
/// them. The writer holds it only to share or drop chunks.
pub(super) struct EntryBuffer {
    state: Mutex<State>,
    /// Tells of each full chunk, and of the end.
    changed: Condvar,
    capacity: usize,
}

struct State {
    /// The moment before the first entry.
    start: Moment,
    end: Moment,
    chunks: VecDeque<Chunk>,
    /// The size of `chunks`.
    bytes: usize,
    /// The entries after the chunks.
    open: Vec<u8>,
    /// The time of the oldest entry that is not known to be saved, also of a lost one.
    unsaved_since: Option<i64>,
    /// The first and the last index of each series of entries with unsure times.
    unsure: Vec<(u64, u64)>,
    is_closed: bool,
}

/// Whole entries, and the moment after the last one.
#[derive(Clone)]
struct Chunk {
    entries: Bytes,
    end: Moment,
}

/// The content of the buffer at one time.
pub(super) struct HeldEntries {
    /// The moment before the first entry.
    pub start: Moment,
    chunks: VecDeque<Chunk>,
    unsure: Vec<(u64, u64)>,
}

/// The content of one segment.
pub(super) struct SegmentEntries {
    pub pieces: Vec<Bytes>,
    pub end: Moment,
    /// The first and the last index of each series with unsure times.
    pub unsure: Vec<(u64, u64)>,
}

impl EntryBuffer {
    /// The state at `start` counts as unsaved, until it is found in the backup.
    pub fn new(start: Moment, capacity: usize) -> Self {
        let state = State {
            start,
            end: start,
            chunks: VecDeque::new(),
            bytes: 0,
            open: Vec::new(),
            unsaved_since: Some(start.time),
            unsure: Vec::new(),
            is_closed: false,
        };
        Self { state: Mutex::new(state), changed: Condvar::new(), capacity }
    }

    /// `is_sure` tells whether `time` is that of an entry.
    pub fn push(&self, effects: &AppliedEffects, time: i64, is_sure: impl Fn(LogPosition) -> bool) {
        let mut state = self.state.lock();
        let (mut changes, mut first_row) = (effects.changes.as_slice(), 0);
        for entry in &effects.entries {
            let own = take_through(&mut changes, entry.revision);
            let rows = &effects.rows[std::mem::replace(&mut first_row, entry.rows)..entry.rows];
            let (after, bytes) = (Moment::new(entry.position, entry.revision, time), size(own, rows));
            if bytes > MAX_ENTRY_BYTES {
                state.restart_at(after);
                continue;
            }
            // A large entry gets a chunk of its own, which `shrink_to` can exempt from the limit.
            if bytes >= CHUNK_BYTES {
                state.seal();
            }
            if !is_sure(entry.position) {
                state.add_unsure(after.index);
            }
            state.open.reserve(bytes + ENTRY_BYTES);
            records::put_entry(&mut state.open, after, |out| encode(own, rows, out));
            state.end = after;
            state.unsaved_since.get_or_insert(time);
            if state.open.len() >= CHUNK_BYTES {
                state.seal();
                state.shrink_to(self.capacity);
                self.changed.notify_all();
            }
        }
    }

    /// Puts entries of the last run before the start of a new buffer. Returns `false` unless they lead to that start.
    pub fn resume(&self, start: Moment, mut entries: Bytes, unsure: &[(u64, u64)]) -> bool {
        let mut state = self.state.lock();
        // The store is not beyond the kept entries' start, so `apply` replays all of them from the raft log.
        if state.start.index <= start.index {
            return true;
        }
        let mut earlier = Self::new(start, self.capacity).state.into_inner();
        earlier.unsaved_since = None;
        while earlier.end.index < state.start.index
            && let Ok((after, effects)) = records::take_entry(&mut entries)
        {
            if unsure.iter().any(|(first, last)| (*first..=*last).contains(&after.index)) {
                earlier.add_unsure(after.index);
            }
            records::put_entry(&mut earlier.open, after, |out| out.extend_from_slice(&effects));
            earlier.end = after;
            earlier.unsaved_since.get_or_insert(after.time);
            if earlier.open.len() >= CHUNK_BYTES {
                earlier.seal();
                earlier.shrink_to(self.capacity);
            }
        }
        let fits = earlier.end.is_same_entry(&state.start);
        if fits {
            *state = earlier;
        }
        fits
    }

    /// Loses all entries.
    pub fn restart_at(&self, moment: Moment) {
        self.state.lock().restart_at(moment);
    }

    /// The backup has all entries up to this one.
    pub fn forget_through(&self, index: u64) {
        let state = &mut *self.state.lock();
        if index < state.start.index {
            return;
        }
        state.seal();
        while state.chunks.front().is_some_and(|chunk| chunk.end.index <= index) {
            state.drop_first_chunk();
        }
        state.unsaved_since = None;
        state.unsure.retain(|(_, last)| *last > index);
        if let Some(chunk) = state.chunks.front_mut() {
            let (saved, end) = chunk.through(index).unwrap_or((Bytes::new(), state.start));
            chunk.entries = chunk.entries.slice(saved.len()..);
            (state.start, state.bytes) = (end, state.bytes - saved.len());
            state.unsaved_since = entries(chunk.entries.clone()).next().map(|(after, _)| after.time);
        }
    }

    pub fn held(&self) -> HeldEntries {
        let mut state = self.state.lock();
        state.seal();
        // A writer that keeps failing comes here so often that `push` may never fill a chunk.
        state.shrink_to(self.capacity);
        HeldEntries { start: state.start, chunks: state.chunks.clone(), unsure: state.unsure.clone() }
    }

    /// The moment after the newest entry.
    pub fn end(&self) -> Moment {
        self.state.lock().end
    }

    pub fn bytes(&self) -> usize {
        self.state.lock().bytes
    }

    pub fn unsaved_since(&self) -> Option<i64> {
        self.state.lock().unsaved_since
    }

    pub fn has_unsaved(&self) -> bool {
        self.unsaved_since().is_some()
    }

    /// No entry will follow.
    pub fn close(&self) {
        self.state.lock().is_closed = true;
        self.changed.notify_all();
    }

    /// Waits for another full chunk, but no longer than `limit`. Returns whether the buffer is still open.
    pub fn wait(&self, limit: Duration) -> bool {
        let mut state = self.state.lock();
        if !state.is_closed {
            self.changed.wait_for(&mut state, limit);
        }
        !state.is_closed
    }

    pub fn is_closed(&self) -> bool {
        self.state.lock().is_closed
    }
}

impl State {
    fn seal(&mut self) {
        if self.open.is_empty() {
            return;
        }
        // Otherwise each attempt of a failing writer would add a tiny chunk.
        if let Some(last) =
            self.chunks.back_mut().filter(|last| last.entries.len() + self.open.len() < CHUNK_BYTES)
        {
            *last = Chunk { entries: [&last.entries[..], &self.open].concat().into(), end: self.end };
            self.bytes += self.open.len();
            return self.open.clear();
        }
        // A chunk has no spare room, so `bytes` tells the memory. A large one is not copied.
        let entries = if self.open.len() > 2 * CHUNK_BYTES {
            Bytes::from(std::mem::take(&mut self.open).into_boxed_slice())
        } else {
            Bytes::copy_from_slice(&self.open)
        };
        self.bytes += entries.len();
        self.chunks.push_back(Chunk { entries, end: self.end });
        self.open.clear();
        self.open.shrink_to(2 * CHUNK_BYTES);
    }

    fn shrink_to(&mut self, capacity: usize) {
        let exempt = |chunks: &VecDeque<Chunk>| {
            let largest = chunks.iter().map(|chunk| chunk.entries.len()).max();
            largest.filter(|bytes| *bytes > capacity / 2).unwrap_or(0)
        };
        while self.bytes > capacity && self.bytes - exempt(&self.chunks) > capacity {
            self.drop_first_chunk();
        }
    }

    /// Marks the entry that follows `end`.
    fn add_unsure(&mut self, index: u64) {
        match self.unsure.last_mut() {
            Some((_, last)) if *last == self.end.index => *last = index,
            _ => self.unsure.push((index, index)),
        }
        if self.unsure.len() > MAX_UNSURE {
            // Joining makes the entries in between unsure, too. That can refuse a restore to a time, but not spoil one.
            let (first, _) = self.unsure.remove(0);
            self.unsure[0].0 = first;
        }
    }

    fn drop_first_chunk(&mut self) {
        if let Some(chunk) = self.chunks.pop_front() {
            (self.start, self.bytes) = (chunk.end, self.bytes - chunk.entries.len());
        }
    }

    fn restart_at(&mut self, moment: Moment) {
        self.chunks.clear();
        self.open.clear();
        (self.start, self.end, self.bytes) = (moment, moment, 0);
        self.unsaved_since.get_or_insert(moment.time);
    }
}

impl Chunk {
    /// The entries up to `index`, and the moment after them. `None` if there is none.
    fn through(&self, index: u64) -> Option<(Bytes, Moment)> {
        if self.end.index <= index {
            return Some((self.entries.clone(), self.end));
        }
        let (mut rest, mut found) = (self.entries.clone(), None);
        while let Some((after, _)) = next_entry(&mut rest).filter(|(after, _)| after.index <= index) {
            found = Some((self.entries.len() - rest.len(), after));
        }
        found.map(|(bytes, end)| (self.entries.slice(..bytes), end))
    }
}

impl HeldEntries {
    /// The entries for a segment of about `limit` bytes. It ends with `through` at the latest. If that entry is no
    /// longer here, the segment is empty and ends there.
    pub fn first(mut self, limit: usize, through: Moment) -> SegmentEntries {
        let (mut pieces, mut end, mut bytes) = (Vec::new(), through, 0);
        for (piece, after) in self.chunks.iter().map_while(|chunk| chunk.through(through.index)) {
            bytes += piece.len();
            if bytes > limit && !pieces.is_empty() {
                break;
            }
            pieces.push(piece);
            end = after;
        }
        self.unsure.retain(|(first, last)| *first <= end.index && *last > self.start.index);
        SegmentEntries { pieces, end, unsure: self.unsure }
    }

    /// The entries from this index on, each with its effects.
    pub fn from(&self, index: u64) -> impl Iterator<Item = (Moment, Bytes)> {
        let chunks = self.chunks.iter().skip_while(move |chunk| chunk.end.index < index);
        chunks
            .flat_map(|chunk| entries(chunk.entries.clone()))
            .skip_while(move |(after, _)| after.index < index)
    }
}

impl SegmentEntries {
    /// The moment after each entry.
    pub fn moments(&self) -> impl Iterator<Item = Moment> {
        self.pieces.iter().flat_map(|piece| entries(piece.clone())).map(|(after, _)| after)
    }
}

fn entries(mut bytes: Bytes) -> impl Iterator<Item = (Moment, Bytes)> {
    std::iter::from_fn(move || next_entry(&mut bytes))
}

fn next_entry(bytes: &mut Bytes) -> Option<(Moment, Bytes)> {
    (!bytes.is_empty()).then(|| records::take_entry(bytes).expect("a chunk has whole entries"))
}

/// Takes the changes up to a revision.
fn take_through<'a>(changes: &mut &'a [StoredChange], revision: Revision) -> &'a [StoredChange] {
    let taken;
    (taken, *changes) = changes.split_at(changes.partition_point(|change| change.at.main <= revision));
    taken
}

fn size(changes: &[StoredChange], rows: &[(Revision, TableWrite)]) -> usize {
    let rows = rows.iter().map(|(_, row)| row.key.len() + row.value.as_ref().map_or(0, Bytes::len));
    changes.iter().map(|change| change.pair.len()).chain(rows).map(|bytes| bytes + EFFECT_BYTES).sum()
}

fn encode(mut changes: &[StoredChange], rows: &[(Revision, TableWrite)], out: &mut Vec<u8>) {
    for (revision, row) in rows {
        take_through(&mut changes, *revision).iter().for_each(|change| records::put_change(out, change));
        records::put_row(out, row);
    }
    changes.iter().for_each(|change| records::put_change(out, change));
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The target can be read, but not written. So each attempt of the writer takes the entries, and saves none.
    #[test]
    fn the_limit_holds_while_a_failing_writer_keeps_trying() {
        const CAPACITY: usize = 1 << 20;
        let buffer = EntryBuffer::new(Moment::default(), CAPACITY);
        for index in 1..=4000 {
            let mut state = buffer.state.lock();
            let after = Moment { index, ..Moment::default() };
            records::put_entry(&mut state.open, after, |out| out.extend([7; 1000]));
            state.end = after;
            drop(state);
            buffer.forget_through(0);
            assert!(buffer.held().chunks.len() <= CAPACITY / CHUNK_BYTES + 1 && buffer.bytes() <= CAPACITY);
        }
        let held = buffer.held();
        let kept = held.from(0).map(|(after, _)| after.index);
        assert!(held.start.index < 3200 && kept.eq(held.start.index + 1..=4000));
    }
}
