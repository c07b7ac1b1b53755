//! The newest applied entries that are not known to be saved, encoded for segments. When the buffer is full, the oldest
//! entries are lost, and the backup gets a gap. One very large entry does not count, because a large deletion is the
//! write that most needs a backup, and `apply` had all its keys in memory anyway.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::{Condvar, Mutex};

use crate::backup::MAX_OBJECT_BYTES;
use crate::backup::records::{self, EFFECT_BYTES, ENTRY_BYTES, RestorePoint};
use crate::base::ids::{LogPosition, Revision};
use crate::pipeline::apply::AppliedEffects;
use crate::storage::{StoredChange, TableWrite};

/// Entries are kept in chunks of about this size. A chunk is the unit in which they are lost.
const CHUNK_BYTES: usize = 128 << 10;
/// A segment could not hold a larger entry.
const MAX_ENTRY_BYTES: usize = MAX_OBJECT_BYTES / 8 * 7;
/// The buffer knows at most this many series of entries with unsure times. Older ones are joined.
const MAX_UNRELIABLE_RANGES: usize = 32;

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
    start: RestorePoint,
    end: RestorePoint,
    chunks: VecDeque<Chunk>,
    /// The size of `chunks`.
    bytes: usize,
    /// The entries after the chunks.
    open: Vec<u8>,
    /// The time of the oldest entry that is not known to be saved, also of a lost one.
    unsaved_since: Option<i64>,
    /// The first and the last index of each series of entries with unsure times.
    unreliable: Vec<(u64, u64)>,
    is_closed: bool,
}

/// Whole entries, and the moment after the last one.
#[derive(Clone)]
struct Chunk {
    entries: Bytes,
    end: RestorePoint,
}

/// The content of the buffer at one time.
pub(super) struct BufferedEntries {
    /// The moment before the first entry.
    pub start: RestorePoint,
    chunks: VecDeque<Chunk>,
    unreliable: Vec<(u64, u64)>,
}

/// The content of one segment.
pub(super) struct SegmentEntries {
    pub chunks: Vec<Bytes>,
    pub end: RestorePoint,
    /// The first and the last index of each series with unsure times.
    pub unreliable: Vec<(u64, u64)>,
}

impl EntryBuffer {
    /// The state at `start` counts as unsaved, until it is found in the backup.
    pub fn new(start: RestorePoint, capacity: usize) -> Self {
        let state = State {
            start,
            end: start,
            chunks: VecDeque::new(),
            bytes: 0,
            open: Vec::new(),
            unsaved_since: Some(start.time),
            unreliable: Vec::new(),
            is_closed: false,
        };
        Self { state: Mutex::new(state), changed: Condvar::new(), capacity }
    }

    /// `is_sure` tells whether `time` is that of an entry.
    pub fn push(&self, effects: &AppliedEffects, time: i64, is_reliable: impl Fn(LogPosition) -> bool) {
        let mut state = self.state.lock();
        let (mut changes, mut first_row) = (effects.changes.as_slice(), 0);
        for entry in &effects.entries {
            let entry_changes = take_through(&mut changes, entry.revision);
            let rows = &effects.rows[std::mem::replace(&mut first_row, entry.rows)..entry.rows];
            let (after, bytes) = (
                RestorePoint::new(entry.position, entry.revision, time),
                max_encoded_size(entry_changes, rows),
            );
            if bytes > MAX_ENTRY_BYTES {
                state.restart_at(after);
                continue;
            }
            // A large entry gets a chunk of its own, which `shrink_to` can exempt from the limit.
            if bytes >= CHUNK_BYTES {
                state.seal();
            }
            if !is_reliable(entry.position) {
                state.mark_unreliable(after.index);
            }
            state.open.reserve(bytes + ENTRY_BYTES);
            records::put_entry(&mut state.open, after, |out| encode(entry_changes, rows, out));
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
    pub fn resume(&self, start: RestorePoint, mut entries: Bytes, unreliable: &[(u64, u64)]) -> bool {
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
            if unreliable.iter().any(|(first, last)| (*first..=*last).contains(&after.index)) {
                earlier.mark_unreliable(after.index);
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
    pub fn restart_at(&self, point: RestorePoint) {
        self.state.lock().restart_at(point);
    }

    /// The backup has all entries up to this one.
    pub fn mark_saved_through(&self, index: u64) {
        let state = &mut *self.state.lock();
        if index < state.start.index {
            return;
        }
        state.seal();
        while state.chunks.front().is_some_and(|chunk| chunk.end.index <= index) {
            state.drop_first_chunk();
        }
        state.unsaved_since = None;
        state.unreliable.retain(|(_, last)| *last > index);
        if let Some(chunk) = state.chunks.front_mut() {
            let (saved, end) = chunk.through(index).unwrap_or((Bytes::new(), state.start));
            chunk.entries = chunk.entries.slice(saved.len()..);
            (state.start, state.bytes) = (end, state.bytes - saved.len());
            state.unsaved_since = entries(chunk.entries.clone()).next().map(|(after, _)| after.time);
        }
    }

    pub fn snapshot(&self) -> BufferedEntries {
        let mut state = self.state.lock();
        state.seal();
        // A writer that keeps failing comes here so often that `push` may never fill a chunk.
        state.shrink_to(self.capacity);
        BufferedEntries {
            start: state.start,
            chunks: state.chunks.clone(),
            unreliable: state.unreliable.clone(),
        }
    }

    /// The moment after the newest entry.
    pub fn end(&self) -> RestorePoint {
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
    pub fn wait(&self, timeout: Duration) -> bool {
        let mut state = self.state.lock();
        if !state.is_closed {
            self.changed.wait_for(&mut state, timeout);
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
    fn mark_unreliable(&mut self, index: u64) {
        match self.unreliable.last_mut() {
            Some((_, last)) if *last == self.end.index => *last = index,
            _ => self.unreliable.push((index, index)),
        }
        if self.unreliable.len() > MAX_UNRELIABLE_RANGES {
            // Joining makes the entries in between unsure, too. That can refuse a restore to a time, but not spoil one.
            let (first, _) = self.unreliable.remove(0);
            self.unreliable[0].0 = first;
        }
    }

    fn drop_first_chunk(&mut self) {
        if let Some(chunk) = self.chunks.pop_front() {
            (self.start, self.bytes) = (chunk.end, self.bytes - chunk.entries.len());
        }
    }

    fn restart_at(&mut self, point: RestorePoint) {
        self.chunks.clear();
        self.open.clear();
        (self.start, self.end, self.bytes) = (point, point, 0);
        self.unsaved_since.get_or_insert(point.time);
    }
}

impl Chunk {
    /// The entries up to `index`, and the moment after them. `None` if there is none.
    fn through(&self, index: u64) -> Option<(Bytes, RestorePoint)> {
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

impl BufferedEntries {
    /// The entries for a segment of about `limit` bytes. It ends with `through` at the latest. If that entry is no
    /// longer here, the segment is empty and ends there.
    pub fn into_segment(mut self, max_bytes: usize, through: RestorePoint) -> SegmentEntries {
        let (mut chunks, mut end, mut bytes) = (Vec::new(), through, 0);
        for (encoded, after) in self.chunks.iter().map_while(|chunk| chunk.through(through.index)) {
            bytes += encoded.len();
            if bytes > max_bytes && !chunks.is_empty() {
                break;
            }
            chunks.push(encoded);
            end = after;
        }
        self.unreliable.retain(|(first, last)| *first <= end.index && *last > self.start.index);
        SegmentEntries { chunks, end, unreliable: self.unreliable }
    }

    /// The entries from this index on, each with its effects.
    pub fn entries_from(&self, index: u64) -> impl Iterator<Item = (RestorePoint, Bytes)> {
        let chunks = self.chunks.iter().skip_while(move |chunk| chunk.end.index < index);
        chunks
            .flat_map(|chunk| entries(chunk.entries.clone()))
            .skip_while(move |(after, _)| after.index < index)
    }
}

impl SegmentEntries {
    /// The moment after each entry.
    pub fn restore_points(&self) -> impl Iterator<Item = RestorePoint> {
        self.chunks.iter().flat_map(|encoded| entries(encoded.clone())).map(|(after, _)| after)
    }
}

fn entries(mut bytes: Bytes) -> impl Iterator<Item = (RestorePoint, Bytes)> {
    std::iter::from_fn(move || next_entry(&mut bytes))
}

fn next_entry(bytes: &mut Bytes) -> Option<(RestorePoint, Bytes)> {
    (!bytes.is_empty()).then(|| records::take_entry(bytes).expect("a chunk has whole entries"))
}

/// Takes the changes up to a revision.
fn take_through<'a>(changes: &mut &'a [StoredChange], revision: Revision) -> &'a [StoredChange] {
    let taken;
    (taken, *changes) = changes.split_at(changes.partition_point(|change| change.at.main <= revision));
    taken
}

fn max_encoded_size(changes: &[StoredChange], rows: &[(Revision, TableWrite)]) -> usize {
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
        let buffer = EntryBuffer::new(RestorePoint::default(), CAPACITY);
        for index in 1..=4000 {
            let mut state = buffer.state.lock();
            let after = RestorePoint { index, ..RestorePoint::default() };
            records::put_entry(&mut state.open, after, |out| out.extend([7; 1000]));
            state.end = after;
            drop(state);
            buffer.mark_saved_through(0);
            assert!(
                buffer.snapshot().chunks.len() <= CAPACITY / CHUNK_BYTES + 1 && buffer.bytes() <= CAPACITY
            );
        }
        let buffered = buffer.snapshot();
        let kept = buffered.entries_from(0).map(|(after, _)| after.index);
        assert!(buffered.start.index < 3200 && kept.eq(buffered.start.index + 1..=4000));
    }
}
