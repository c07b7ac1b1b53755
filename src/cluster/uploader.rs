//! Saves the effects of applied entries in the backup. Owns the threads that do so. `apply` only fills a buffer, and
//! never waits for the target.
//!
//! Every member has the same committed effects, so any member may write the next segment. Only one can create it.
//! The leader does so. The others look at the backup now and then, and step in when it makes no progress. That covers
//! a leader that runs etcd, has no backup, or cannot reach the target.

mod buffer;
mod kinship;
mod monitor;
mod upkeep;

use std::io;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError, sync_channel};
use std::thread::Builder;
use std::time::{Duration, Instant};

use crate::archive::{self, Archive, Moment, Segment, SegmentHeader, block_on, records};
use crate::base::ids::ClusterId;
use crate::pipeline::apply::AppliedEffects;
use crate::pipeline::consensus::{ConsensusError, Handle};
use crate::state::mvcc::{self, Reader};
use crate::telemetry::metrics::Metrics;
use buffer::EntryBuffer;
use kinship::{Continuation, KinshipCheck};
use monitor::BackupMonitor;
use upkeep::Upkeep;

/// The longest time between two segments, while there are writes.
const SAVE_INTERVAL: Duration = Duration::from_secs(3);
/// The time between two looks of another member. It steps in at the second look, so within twice this time.
const LOOK_INTERVAL: Duration = Duration::from_secs(4);
const RETRY_PAUSE: Duration = Duration::from_secs(1);
const TICK: Duration = Duration::from_millis(200);
/// How long a stop waits for the last segment.
const STOP_LIMIT: Duration = Duration::from_secs(3);

#[derive(Debug, thiserror::Error)]
enum Error {
    #[error(transparent)]
    Archive(#[from] archive::Error),
    /// This member cannot tell whether its state is the newest. The backup is not at fault.
    #[error(transparent)]
    Consensus(#[from] ConsensusError),
    #[error(transparent)]
    Store(#[from] mvcc::Error),
    #[error("cannot start a thread: {0}")]
    Thread(#[from] io::Error),
}

/// The parts of a server that its backup needs.
pub(crate) struct UploaderParts {
    pub archive: Archive,
    /// How long each moment can be restored.
    pub keep: Duration,
    pub cluster: ClusterId,
    pub consensus: Handle,
    pub reader: Reader,
    pub metrics: Metrics,
}

/// The end of the backup that `apply` holds.
pub(crate) struct Uploader {
    buffer: Arc<EntryBuffer>,
    /// Closes when the thread ends.
    ended: Receiver<()>,
}

impl Uploader {
    /// `applied` is the state at the start. Waiting entries and the segment on its way take `memory` bytes at most.
    ///
    /// # Errors
    /// A thread cannot start.
    pub fn start(parts: UploaderParts, applied: Moment, memory: usize) -> io::Result<Self> {
        let UploaderParts { archive, keep, cluster, consensus, reader, metrics } = parts;
        let (archive, segment_bytes) = (Arc::new(archive), memory / 8);
        // Reading a segment takes its size three times: as stored, decrypted, and decompressed.
        let buffer = Arc::new(EntryBuffer::new(applied, memory - 3 * segment_bytes));
        let monitor = BackupMonitor::start(buffer.clone(), metrics)?;
        let writer = Writer {
            upkeep: Upkeep::new(archive.clone(), keep, monitor.clone()),
            archive,
            buffer: buffer.clone(),
            cluster: format!("{:x}", cluster.0),
            consensus,
            reader,
            monitor,
            segment_bytes,
            place: None,
            is_exclusive: false,
            wrote_last: false,
            seen: None,
            due: Instant::now(),
        };
        let (alive, ended) = sync_channel(0);
        Builder::new().name("backup".to_owned()).spawn(move || {
            writer.run();
            drop(alive);
        })?;
        Ok(Self { buffer, ended })
    }

    /// `time` is when the entries were committed, but not yet answered.
    pub fn record(&self, effects: &AppliedEffects, time: i64) {
        self.buffer.push(effects, time);
    }

    /// The state has jumped to a received snapshot.
    pub fn skip_to(&self, installed: Moment) {
        self.buffer.restart_at(installed);
    }

    /// Saves the rest, unless that takes long.
    pub fn finish(&self) {
        self.buffer.close();
        if self.ended.recv_timeout(STOP_LIMIT) == Err(RecvTimeoutError::Timeout) {
            tracing::warn!("stopping before the backup is complete");
        }
    }
}

/// The thread that writes segments.
struct Writer {
    archive: Arc<Archive>,
    buffer: Arc<EntryBuffer>,
    cluster: String,
    consensus: Handle,
    reader: Reader,
    monitor: BackupMonitor,
    upkeep: Upkeep,
    segment_bytes: usize,
    /// The place of the next segment, as far as this member knows.
    place: Option<Continuation>,
    is_exclusive: bool,
    /// This member continues to write until another one is first.
    wrote_last: bool,
    /// The name of the next segment at the last look, if that left entries unsaved.
    seen: Option<(u64, u64)>,
    /// The time of the next segment or look.
    due: Instant,
}

impl Writer {
    fn run(mut self) {
        let mut was_leader = false;
        while self.buffer.wait(TICK) {
            let is_leader = self.consensus.status().is_leader;
            if is_leader && !was_leader {
                self.due = Instant::now();
            }
            was_leader = is_leader;
            let done = if is_leader || self.wrote_last { self.write() } else { self.look() };
            self.settle(done);
        }
        // Members that stop together may each be first with a part of the rest.
        for _ in 0..3 {
            if self.buffer.has_unsaved() {
                let done = self.save_rest();
                self.settle(done);
            }
        }
        self.upkeep.wait();
    }

    fn settle(&mut self, done: Result<(), Error>) {
        let Err(error) = done else { return };
        (self.place, self.wrote_last, self.seen) = (None, false, None);
        self.due = Instant::now() + RETRY_PAUSE;
        match error {
            Error::Archive(archive::Error::Exists(_)) => self.due = Instant::now(),
            Error::Consensus(error) => tracing::debug!(%error, "the backup waits for the other members"),
            error => self.monitor.failed("cannot write the backup; trying again", &error),
        }
    }

    fn write(&mut self) -> Result<(), Error> {
        // A burst must not overflow the buffer before the next interval.
        let is_filling = self.place.is_some() && self.buffer.bytes() >= self.segment_bytes / 2;
        if is_filling || Instant::now() >= self.due {
            if self.place.is_none() {
                self.place = Some(self.find_place()?);
            }
            if self.buffer.has_unsaved() || self.head().is_none() {
                self.save(self.buffer.end())?;
            }
        }
        let Some(head) = self.place.as_ref().and_then(Continuation::head) else { return Ok(()) };
        if self.upkeep.needs_base(head)? {
            let state = block_on(self.consensus.provide_snapshot())??;
            self.save(Moment::new(state.position(), state.revisions().0, records::now()))?;
            if let Some(head) = self.head() {
                self.upkeep.write_base(head.clone(), state)?;
            }
        }
        Ok(())
    }

    /// Learns what other members have saved. Writes if none has made progress since the last look.
    fn look(&mut self) -> Result<(), Error> {
        self.upkeep.resign();
        if Instant::now() < self.due || !self.buffer.has_unsaved() {
            return Ok(());
        }
        self.due = Instant::now() + LOOK_INTERVAL;
        let place = self.find_place()?;
        let next = Some(place.next()).filter(|_| self.buffer.has_unsaved());
        let is_stalled = std::mem::replace(&mut self.seen, next) == next && next.is_some();
        // A gap is decided anew each time.
        self.place = Some(place).filter(|place| is_stalled || place.head().is_some());
        if is_stalled { self.save(self.buffer.end()) } else { Ok(()) }
    }

    /// After a gap, the rest is useless without a base.
    fn save_rest(&mut self) -> Result<(), Error> {
        if self.place.is_none() {
            self.place = Some(self.find_place()?).filter(|place| place.head().is_some());
        }
        if self.place.is_some() && self.buffer.has_unsaved() { self.save(self.buffer.end()) } else { Ok(()) }
    }

    fn head(&self) -> Option<&Segment> {
        self.place.as_ref().and_then(Continuation::head)
    }

    fn find_place(&mut self) -> Result<Continuation, Error> {
        if !self.is_exclusive {
            self.archive.check_exclusive()?;
            self.is_exclusive = true;
        }
        let check = KinshipCheck {
            archive: &self.archive,
            buffer: &self.buffer,
            cluster: &self.cluster,
            consensus: &self.consensus,
            reader: &self.reader,
        };
        let place = check.find(self.head())?;
        if let Some(head) = place.head() {
            self.buffer.forget_through(head.header.end.index);
        }
        self.upkeep.forget();
        Ok(place)
    }

    /// Writes segments, at least one, until one ends with the entry `through`. Gives up the place if that is gone.
    fn save(&mut self, through: Moment) -> Result<(), Error> {
        self.due = Instant::now() + SAVE_INTERVAL;
        loop {
            let place = self.place.take().expect("the place was found");
            let (previous, (timeline, number)) = (place.previous(), place.next());
            // The target may have been emptied, or this member may have slept until its place was pruned.
            if previous.is_some() && !self.archive.has_segment(timeline, number - 1)? {
                self.monitor.lost(timeline);
                return Ok(());
            }
            let held = self.buffer.held();
            let run = place
                .head()
                .filter(|head| head.header.end.index == held.start.index)
                .map(|head| head.header.run);
            let (pieces, end) = held.first(self.segment_bytes, through);
            let bytes: usize = pieces.iter().map(|piece| piece.len()).sum();
            let header = SegmentHeader {
                cluster: self.cluster.clone(),
                run: run.unwrap_or(number),
                previous: previous.map(|segment| segment.digest.clone()),
                end,
                log_bytes: previous
                    .map_or(0, |segment| segment.header.log_bytes)
                    .saturating_add(bytes as u64),
            };
            let appended = self.archive.append((timeline, number), header, pieces);
            if matches!(appended, Err(archive::Error::Io { .. } | archive::Error::S3(_))) {
                self.upkeep.make_room(timeline)?;
            }
            let segment = appended?;
            self.monitor.saved(&segment);
            self.buffer.forget_through(end.index);
            (self.place, self.wrote_last, self.seen) = (Some(Continuation::Unbroken(segment)), true, None);
            if end.index == through.index {
                return Ok(());
            }
        }
    }
}
