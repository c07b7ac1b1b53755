//! A simulated member: a real state machine and backup writer, on a machine whose clock and background jobs the test
//! controls.

use std::io;
use std::path::PathBuf;
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::Mutex;

use super::target::{SimBucket, SimLink};
use super::world::{BOOT_TIME, RETENTION};
use crate::backup::{Archive, SegmentAuthor};
use crate::base::ids::{ClusterId, LogIndex, LogPosition, Term};
use crate::cluster::backup_writer::{
    BackupHost, BackupState, BackupWriterParts, Error, MemberHost, MemberLineage, RecorderStart,
    SegmentWriter,
};
use crate::pipeline::apply::{Applier, Unobserved};
use crate::pipeline::consensus::ConsensusError;
use crate::state::ReplicatedState;
use crate::state::snapshot::SnapshotSource;
use crate::storage::MemoryStore;
use crate::telemetry::metrics::Metrics;

/// Memory for the backup writer. It is small, so that outages of the target overflow the entry buffer.
const MEMORY_BYTES: usize = 64 << 10;
static METRICS: LazyLock<Metrics> = LazyLock::new(|| Metrics::new(false));

pub(super) type SimEntry = (LogPosition, Bytes);

pub(super) struct SimMember {
    pub machine: Arc<SimMachine>,
    pub link: Arc<SimLink>,
    pub key_file: Option<PathBuf>,
    /// The member's backup writer, or `None` while the member is down.
    pub writer: Option<SegmentWriter>,
    pub is_partitioned: bool,
    /// Number of entries in the member's raft log.
    pub logged: usize,
    /// Number of entries that the member's store has persisted.
    pub stored: usize,
}

pub(super) struct SimMachine {
    bucket: Arc<Mutex<SimBucket>>,
    local_author: SegmentAuthor,
    /// The identities of all members of this machine's cluster.
    authors: Vec<SegmentAuthor>,
    pub state: Mutex<MachineState>,
}

#[derive(Default)]
pub(super) struct MachineState {
    applier: Option<Applier>,
    jobs: Vec<Box<dyn FnOnce() + Send>>,
    backup_state: Option<BackupState>,
    pub clock_error: i64,
    pub leader_term: Option<Term>,
    pub has_leader: bool,
}

impl SimMember {
    pub fn new(
        bucket: Arc<Mutex<SimBucket>>,
        link: SimLink,
        author: SegmentAuthor,
        authors: Vec<SegmentAuthor>,
    ) -> Self {
        let machine = Arc::new(SimMachine { bucket, local_author: author, authors, state: Mutex::default() });
        Self {
            machine,
            link: Arc::new(link),
            key_file: None,
            writer: None,
            is_partitioned: false,
            logged: 0,
            stored: 0,
        }
    }

    /// Starts the member: recovers its store, and replays the remaining entries of its raft log.
    pub fn start(&mut self, cluster: ClusterId, log: &[SimEntry]) {
        let (state, _) = ReplicatedState::recover(Arc::new(MemoryStore::new())).expect("the store is empty");
        let mut applier = Applier::new(state, LogPosition::default());
        apply(&mut applier, &log[..self.stored]);
        applier.start_recording_effects();
        let replayed_through = LogIndex(self.logged as u64);
        let start =
            RecorderStart { position: applier.position(), revision: applier.revision(), replayed_through };
        let (host, reader) = (self.machine.clone(), applier.reader());
        self.machine.state.lock().applier = Some(applier);
        let archive =
            Archive::with_target(self.link.clone(), self.key_file.as_deref()).expect("the key file is valid");
        let (retention, metrics, memory) = (RETENTION, METRICS.clone(), MEMORY_BYTES);
        let lineage = MemberLineage::default();
        let parts =
            BackupWriterParts { archive, retention, cluster, lineage, host, reader, metrics, start, memory };
        self.writer = Some(SegmentWriter::new(parts));
        self.apply_batch(&log[self.stored..self.logged]);
    }

    /// Stops the member, losing its entry buffer and its pending maintenance jobs.
    pub fn crash(&mut self) {
        self.writer = None;
        self.link.faults.lock().requests_left = None;
        let state = &mut *self.machine.state.lock();
        (state.applier, state.jobs, state.leader_term, state.has_leader) = (None, Vec::new(), None, false);
    }

    pub fn is_reachable(&self) -> bool {
        self.writer.is_some() && !self.is_partitioned
    }

    pub fn catch_up(&mut self, log: &[SimEntry]) {
        self.apply_batch(&log[self.logged..]);
        self.logged = log.len();
    }

    /// Catches up as if by a raft snapshot, so that the backup writer does not see the effects of the skipped entries.
    pub fn install_snapshot(&mut self, log: &[SimEntry]) {
        let (position, revision) = self.machine.with_applier(|applier| {
            apply(applier, &log[self.logged..]);
            applier.take_effects();
            (applier.position(), applier.revision())
        });
        self.writer.as_ref().expect("the member runs").recorder().skip_to(position, revision);
        (self.logged, self.stored) = (log.len(), log.len());
    }

    pub fn run_jobs(&self) {
        let jobs = std::mem::take(&mut self.machine.state.lock().jobs);
        jobs.into_iter().for_each(|job| job());
    }

    fn apply_batch(&self, entries: &[SimEntry]) {
        let recorder = self.writer.as_ref().expect("the member runs").recorder();
        let stamp = recorder.stamp();
        let effects = self.machine.with_applier(|applier| {
            apply(applier, entries);
            applier.take_effects()
        });
        recorder.record(&effects, stamp);
    }
}

/// Drops the pending maintenance jobs, which refer back to the simulated machine that holds them. That reference cycle
/// would leak both.
impl Drop for SimMember {
    fn drop(&mut self) {
        self.crash();
    }
}

fn apply(applier: &mut Applier, entries: &[SimEntry]) {
    for (position, data) in entries {
        applier.apply(*position, data, &mut Unobserved).expect("the entry is valid");
        applier.publish();
    }
}

impl SimMachine {
    fn with_applier<T>(&self, work: impl FnOnce(&mut Applier) -> T) -> T {
        work(self.state.lock().applier.as_mut().expect("the member runs"))
    }
}

impl BackupHost for SimMachine {
    fn time_of_day(&self) -> i64 {
        self.bucket.lock().now + self.state.lock().clock_error
    }

    fn uptime(&self) -> Duration {
        Duration::from_micros((self.bucket.lock().now - BOOT_TIME).cast_unsigned())
    }

    fn leader_term(&self) -> Option<Term> {
        self.state.lock().leader_term
    }

    /// Never waits, because a simulated member with a leader applies each entry immediately.
    fn catch_up(&self) -> Result<u64, Error> {
        if !self.state.lock().has_leader {
            return Err(ConsensusError::NoLeader.into());
        }
        Ok(self.with_applier(|applier| applier.position().index.0))
    }

    fn author(&self) -> Option<SegmentAuthor> {
        Some(self.local_author)
    }

    fn read_backup_state(&self) -> Option<BackupState> {
        self.state.lock().backup_state.clone()
    }

    fn write_backup_state(&self, backup_state: &BackupState) -> io::Result<()> {
        self.state.lock().backup_state = Some(backup_state.clone());
        Ok(())
    }

    fn spawn(&self, work: Box<dyn FnOnce() + Send>) -> io::Result<()> {
        self.state.lock().jobs.push(work);
        Ok(())
    }
}

impl MemberHost for SimMachine {
    fn capture_state(&self) -> Result<SnapshotSource, Error> {
        Ok(self.with_applier(|applier| applier.capture(Instant::now() + Duration::from_hours(1))))
    }

    fn is_known_author(&self, author: SegmentAuthor) -> Option<bool> {
        self.authors.iter().find(|known| known.member == author.member).map(|known| *known == author)
    }
}
