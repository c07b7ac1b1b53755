//! Buffers the applied entries that are not yet known to be in the backup, already encoded for segments. When the
//! buffer is full, the oldest entries are dropped, which leaves a gap in the backup. One very large entry is exempt
//! from the limit, because a mass deletion is the write that most needs a backup, and `apply` had all its keys in
//! memory anyway.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::{Condvar, Mutex};

use crate::backup::MAX_OBJECT_BYTES;
use crate::backup::records::{self, EFFECT_BYTES, ENTRY_BYTES, RestorePoint};
use crate::base::ids::{LogPosition, Revision};
use crate::pipeline::apply::AppliedEffects;
use crate::storage::{StoredChange, TableWrite};

/// Entries are buffered in chunks of about this size. A full buffer drops whole chunks.
const CHUNK_BYTES: usize = 128 << 10;
/// An entry above this size would not fit in a segment. It is dropped, which leaves a gap in the backup.
const MAX_ENTRY_BYTES: usize = MAX_OBJECT_BYTES / 8 * 7;
/// The buffer tracks at most this many ranges of entries with unreliable timestamps. Beyond that, the oldest ranges are
/// merged.
const MAX_UNRELIABLE_RANGES: usize = 32;

/// A bounded buffer of entries that `apply` fills and the backup writer drains. The writer holds the lock only to share
/// or drop chunks, so a slow target never blocks `apply`.
pub(super) struct EntryBuffer {
    state: Mutex<State>,
    /// Notified when a chunk fills up, and when the buffer is closed.
    changed: Condvar,
    capacity: usize,
}

struct State {
    /// The restore point just before the first buffered entry.
    start: RestorePoint,
    end: RestorePoint,
    chunks: VecDeque<Chunk>,
    /// Total size of `chunks` in bytes.
    bytes: usize,
    /// The newest encoded entries, which have not yet been sealed into a chunk.
    open: Vec<u8>,
    /// Timestamp of the oldest entry that is not known to be in the backup, even if the buffer has dropped that entry.
    unsaved_since: Option<i64>,
    /// Inclusive raft index ranges of the entries whose timestamps are unreliable.
    unreliable: Vec<(u64, u64)>,
    is_closed: bool,
}

/// A sequence of complete encoded entries, and the restore point after the last one.
#[derive(Clone)]
struct Chunk {
    entries: Bytes,
    end: RestorePoint,
}

/// A snapshot of the entry buffer, which shares its memory with the buffer.
pub(super) struct BufferedEntries {
    /// The restore point just before the first buffered entry.
    pub start: RestorePoint,
    chunks: VecDeque<Chunk>,
    unreliable: Vec<(u64, u64)>,
}

/// The encoded entries for one change log segment.
pub(super) struct SegmentEntries {
    pub chunks: Vec<Bytes>,
    pub end: RestorePoint,
    /// Inclusive raft index ranges of the entries whose timestamps are unreliable.
    pub unreliable: Vec<(u64, u64)>,
}

impl EntryBuffer {
    /// Creates an empty buffer that follows the restore point `start`. The state at `start` counts as not backed up
    /// until the backup writer finds it in the backup.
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

    /// Appends a batch of applied entries, all with the timestamp `time`. `is_reliable` reports whether that timestamp
    /// can be trusted for a given entry.
    pub fn push(&self, effects: &AppliedEffects, time: i64, is_reliable: impl Fn(LogPosition) -> bool) {
        let mut state = self.state.lock();
        let mut changes = effects.changes.as_slice();
        let mut first_row = 0;
        for entry in &effects.entries {
            let entry_changes = take_through(&mut changes, entry.revision);
            let rows = &effects.rows[first_row..entry.rows];
            first_row = entry.rows;
            let after = RestorePoint::new(entry.position, entry.revision, time);
            let bytes = max_encoded_size(entry_changes, rows);
            if bytes > MAX_ENTRY_BYTES {
                state.restart_at(after);
                continue;
            }
            // Give a large entry its own chunk, because one very large chunk is exempt from the buffer's size limit.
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

    /// Loads the entries that were not yet backed up at the last shutdown into a newly created buffer. `start` is the
    /// restore point before them. Returns `false` if they do not lead up to the state that the member recovered from
    /// its store at startup.
    pub fn resume(&self, start: RestorePoint, mut entries: Bytes, unreliable: &[(u64, u64)]) -> bool {
        let mut state = self.state.lock();
        // The store that was recovered at startup contains none of these entries, so they will all be applied again
        // from the raft log and buffered then.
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

    /// Drops all buffered entries and continues from `point`.
    pub fn restart_at(&self, point: RestorePoint) {
        self.state.lock().restart_at(point);
    }

    /// Records that the backup contains all entries up to and including `index`, and drops them from the buffer.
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
            state.start = end;
            state.bytes -= saved.len();
            state.unsaved_since = entries(chunk.entries.clone()).next().map(|(after, _)| after.time);
        }
    }

    pub fn snapshot(&self) -> BufferedEntries {
        let mut state = self.state.lock();
        state.seal();
        // Enforce the size limit here too. `push` does so only when it fills a chunk, which may never happen while a
        // failing backup writer keeps calling this method, because each call closes the current chunk.
        state.shrink_to(self.capacity);
        BufferedEntries {
            start: state.start,
            chunks: state.chunks.clone(),
            unreliable: state.unreliable.clone(),
        }
    }

    /// Returns the restore point after the newest entry.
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

    /// Signals that no more entries will be added, and wakes all waiting threads.
    pub fn close(&self) {
        self.state.lock().is_closed = true;
        self.changed.notify_all();
    }

    /// Waits until another chunk fills up, the buffer is closed, or `timeout` elapses. Returns whether the buffer is
    /// still open.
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
    /// Closes the chunk that is being filled, by moving its entries to the queue of completed chunks.
    fn seal(&mut self) {
        if self.open.is_empty() {
            return;
        }
        // Merge into the last chunk if the result is still small. Each retry of a failing backup writer seals the
        // newest entries, and would otherwise add a tiny chunk.
        if let Some(last) =
            self.chunks.back_mut().filter(|last| last.entries.len() + self.open.len() < CHUNK_BYTES)
        {
            *last = Chunk { entries: [&last.entries[..], &self.open].concat().into(), end: self.end };
            self.bytes += self.open.len();
            return self.open.clear();
        }
        // Allocate chunks without spare capacity, so that the buffer's byte count reflects their memory use. Large
        // chunks are moved instead of copied.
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

    /// Marks the timestamp of the entry at `index` as unreliable. That entry must directly follow the newest buffered
    /// one.
    fn mark_unreliable(&mut self, index: u64) {
        match self.unreliable.last_mut() {
            Some((_, last)) if *last == self.end.index => *last = index,
            _ => self.unreliable.push((index, index)),
        }
        if self.unreliable.len() > MAX_UNRELIABLE_RANGES {
            // Merging the two oldest ranges also marks the entries between them as unreliable. That may cause a
            // point-in-time restore to be rejected, but cannot make it wrong.
            let (first, _) = self.unreliable.remove(0);
            let (merged_first, _) = &mut self.unreliable[0];
            *merged_first = first;
        }
    }

    fn drop_first_chunk(&mut self) {
        if let Some(chunk) = self.chunks.pop_front() {
            self.start = chunk.end;
            self.bytes -= chunk.entries.len();
        }
    }

    fn restart_at(&mut self, point: RestorePoint) {
        self.chunks.clear();
        self.open.clear();
        self.start = point;
        self.end = point;
        self.bytes = 0;
        self.unreliable.clear();
        self.unsaved_since.get_or_insert(point.time);
    }
}

impl Chunk {
    /// Returns the chunk's entries up to and including `index`, and the restore point after them. Returns `None` if
    /// there are no such entries.
    fn through(&self, index: u64) -> Option<(Bytes, RestorePoint)> {
        if self.end.index <= index {
            return Some((self.entries.clone(), self.end));
        }
        let mut rest = self.entries.clone();
        let mut found = None;
        while let Some((after, _)) = next_entry(&mut rest).filter(|(after, _)| after.index <= index) {
            found = Some((self.entries.len() - rest.len(), after));
        }
        found.map(|(bytes, end)| (self.entries.slice(..bytes), end))
    }
}

impl BufferedEntries {
    /// Returns the oldest entries for a segment of about `max_bytes`, ending no later than `through`. If the entry at
    /// `through` is no longer buffered, the result is empty and ends at `through`.
    pub fn into_segment(mut self, max_bytes: usize, through: RestorePoint) -> SegmentEntries {
        let mut chunks = Vec::new();
        let mut end = through;
        let mut bytes = 0;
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

    /// Iterates over the buffered entries from raft index `index` on, yielding the restore point after each and its
    /// encoded effects.
    pub fn entries_from(&self, index: u64) -> impl Iterator<Item = (RestorePoint, Bytes)> {
        let chunks = self.chunks.iter().skip_while(move |chunk| chunk.end.index < index);
        chunks
            .flat_map(|chunk| entries(chunk.entries.clone()))
            .skip_while(move |(after, _)| after.index < index)
    }
}

impl SegmentEntries {
    /// Iterates over the restore point after each entry.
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

/// Removes and returns the key changes at the front of `changes`, up to and including `revision`.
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

    /// Simulates a target that can be read but not written, so that every attempt of the writer takes a snapshot of the
    /// buffer and saves nothing.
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
