//! The newest applied entries that are not known to be saved, encoded for segments. When the buffer is full, the oldest
//! entries are lost, and the backup gets a gap.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::{Condvar, Mutex};

use crate::archive::records::{self, EFFECT_BYTES, Moment};
use crate::base::ids::Revision;
use crate::pipeline::apply::AppliedEffects;
use crate::storage::{StoredChange, TableWrite};

/// Entries are kept in chunks of about this size. A chunk is the unit in which they are lost.
const CHUNK_BYTES: usize = 128 << 10;

/// See the module. It needs a lock, because `apply` adds entries and the uploader takes them. The uploader holds it
/// only to share or drop chunks.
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
}

impl EntryBuffer {
    /// The state at `start` counts as unsaved, until it is found in the backup.
    pub fn new(start: Moment, capacity: usize) -> Self {
        let (chunks, open, unsaved_since) = (VecDeque::new(), Vec::new(), Some(start.time));
        let state = State { start, end: start, chunks, bytes: 0, open, unsaved_since, is_closed: false };
        Self { state: Mutex::new(state), changed: Condvar::new(), capacity }
    }

    pub fn push(&self, effects: &AppliedEffects, time: i64) {
        let mut state = self.state.lock();
        let (mut changes, mut first_row) = (effects.changes.as_slice(), 0);
        for entry in &effects.entries {
            let own = take_through(&mut changes, entry.revision);
            let rows = &effects.rows[std::mem::replace(&mut first_row, entry.rows)..entry.rows];
            let (after, bytes) = (Moment::new(entry.position, entry.revision, time), size(own, rows));
            if bytes > self.capacity {
                state.restart_at(after);
                continue;
            }
            state.open.reserve(bytes);
            records::put_entry(&mut state.open, after, |out| encode(own, rows, out));
            state.end = after;
            state.unsaved_since.get_or_insert(time);
            if state.open.len() >= CHUNK_BYTES {
                state.seal();
                while state.bytes > self.capacity {
                    state.drop_first_chunk();
                }
                self.changed.notify_all();
            }
        }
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
        HeldEntries { start: state.start, chunks: state.chunks.clone() }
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
        if !self.open.is_empty() {
            // The copy has no spare room, so `bytes` tells the memory.
            self.chunks.push_back(Chunk { entries: Bytes::copy_from_slice(&self.open), end: self.end });
            self.bytes += self.open.len();
            self.open.clear();
            self.open.shrink_to(2 * CHUNK_BYTES);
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
    /// The entries for a segment of about `limit` bytes, and the moment after them. It ends with `through` at the
    /// latest. If that entry is no longer here, the segment is empty and ends there.
    pub fn first(self, limit: usize, through: Moment) -> (Vec<Bytes>, Moment) {
        let (mut pieces, mut end, mut bytes) = (Vec::new(), through, 0);
        for (piece, after) in self.chunks.iter().map_while(|chunk| chunk.through(through.index)) {
            bytes += piece.len();
            if bytes > limit && !pieces.is_empty() {
                break;
            }
            pieces.push(piece);
            end = after;
        }
        (pieces, end)
    }

    /// The entries from this index on, each with its effects.
    pub fn from(&self, index: u64) -> impl Iterator<Item = (Moment, Bytes)> {
        let chunks = self.chunks.iter().skip_while(move |chunk| chunk.end.index < index);
        chunks
            .flat_map(|chunk| entries(chunk.entries.clone()))
            .skip_while(move |(after, _)| after.index < index)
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
