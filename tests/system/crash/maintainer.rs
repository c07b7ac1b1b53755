//! A client that compacts, defragments and reads checksums during writes. After a crash, it checks their results.

use decklog::internal::wire::etcdserverpb::kv_client::KvClient;
use decklog::internal::wire::etcdserverpb::maintenance_client::MaintenanceClient;
use decklog::internal::wire::etcdserverpb::{
    CompactionRequest, DefragmentRequest, HashKvRequest, HashKvResponse, RangeRequest,
};
use rand::RngExt;
use rand::rngs::StdRng;
use std::collections::BTreeMap;
use std::time::Duration;
use tonic::transport::Channel;
use tonic::{Code, Status};

use crate::crash::history::History;
use crate::crash::journal::{JournalEntry, TraceClock};
use crate::crash::process::Process;

/// Pause between two requests, so that the writers make progress.
const PAUSE: Duration = Duration::from_millis(10);
/// The number of most recent revisions that are never compacted.
const MIN_KEPT: i64 = 40;

pub struct Maintainer {
    random: StdRng,
    /// The last acknowledged compaction.
    compacted: i64,
    /// The last requested compaction.
    requested_compaction: i64,
    last_hash: Option<HashKvResponse>,
    clock: TraceClock,
    /// Whether the client defragments. If not, it compacts instead.
    pub defragments: bool,
    compaction_sent: u64,
    /// The compactions that took effect.
    pub journal: Vec<JournalEntry<i64>>,
    pub defragmentation_times: Vec<std::ops::Range<u64>>,
    /// All returned checksums, by their revision and the compacted revision.
    pub hashes: BTreeMap<(i64, i64), u32>,
    pub compactions: u64,
    pub defragmentations: u64,
    pub hashes_compared: u64,
}

impl Maintainer {
    pub fn new(random: StdRng, clock: TraceClock) -> Self {
        Self {
            random,
            clock,
            defragments: true,
            compaction_sent: 0,
            journal: Vec::new(),
            defragmentation_times: Vec::new(),
            hashes: BTreeMap::new(),
            compacted: 0,
            requested_compaction: 0,
            last_hash: None,
            compactions: 0,
            defragmentations: 0,
            hashes_compared: 0,
        }
    }

    /// Sends requests until one fails.
    pub async fn run(&mut self, channel: Channel, history: &History) -> Status {
        let mut maintenance = MaintenanceClient::new(channel.clone());
        let mut kv = KvClient::new(channel);
        let mut ticks = tokio::time::interval(PAUSE);
        loop {
            ticks.tick().await;
            let done = match self.random.random_range(0..8) {
                0 => self.compact(&mut kv, history).await,
                1 if self.defragments => self.defragment(&mut maintenance).await,
                1 => self.compact(&mut kv, history).await,
                _ => self.read_hash(&mut maintenance).await,
            };
            if let Err(status) = done {
                return status;
            }
        }
    }

    /// Compacts only revisions that the watch has delivered.
    async fn compact(&mut self, kv: &mut KvClient<Channel>, history: &History) -> Result<(), Status> {
        let (from, through) = (self.requested_compaction + 1, history.last() - MIN_KEPT);
        if from > through {
            return Ok(());
        }
        let revision = self.random.random_range(from..=through);
        (self.requested_compaction, self.compaction_sent) = (revision, self.clock.now());
        let physical = self.random.random();
        kv.compact(CompactionRequest { revision, physical }).await?;
        self.compacted = revision;
        self.compactions += 1;
        let (sent, acknowledged) = (self.compaction_sent, Some(self.clock.now()));
        self.journal.push(JournalEntry { sent, acknowledged, effect: revision });
        Ok(())
    }

    async fn defragment(&mut self, maintenance: &mut MaintenanceClient<Channel>) -> Result<(), Status> {
        let since = self.clock.now();
        let done = maintenance.defragment(DefragmentRequest {}).await;
        self.defragmentation_times.push(since..self.clock.now());
        done?;
        self.defragmentations += 1;
        Ok(())
    }

    async fn read_hash(&mut self, maintenance: &mut MaintenanceClient<Channel>) -> Result<(), Status> {
        let hash = maintenance.hash_kv(HashKvRequest { revision: 0 }).await?.into_inner();
        self.remember(&hash);
        self.last_hash = Some(hash);
        Ok(())
    }

    fn remember(&mut self, hash: &HashKvResponse) {
        let before = self.hashes.insert((hash.hash_revision, hash.compact_revision), hash.hash);
        assert!(
            before.is_none_or(|before| before == hash.hash),
            "{hash:?} differs from the earlier checksum {before:?}"
        );
    }

    /// Checks after a crash that the acknowledged compaction and the last checksum are unchanged.
    pub async fn check(&mut self, process: &Process) {
        let now = process.maintenance().hash_kv(HashKvRequest { revision: 0 }).await;
        let now = now.expect("HashKV succeeds").into_inner();
        self.remember(&now);
        let compacted = now.compact_revision.max(0);
        let allowed = [self.compacted, self.requested_compaction];
        assert!(
            allowed.contains(&compacted),
            "compacted at revision {compacted}, expected the acknowledged or the requested one: {allowed:?}"
        );
        if compacted > self.compacted {
            self.journal.push(JournalEntry {
                sent: self.compaction_sent,
                acknowledged: None,
                effect: compacted,
            });
        }
        (self.compacted, self.requested_compaction) = (compacted, compacted);
        if compacted > 1 {
            let request =
                RangeRequest { key: "k".into(), revision: compacted - 1, ..RangeRequest::default() };
            let refused = process.kv().range(request).await.expect_err("compacted revisions cannot be read");
            assert_eq!(refused.code(), Code::OutOfRange, "{refused}");
        }
        let Some(before) = self.last_hash.take() else {
            return;
        };
        // At the compacted revision itself, HashKV returns the checksum from the compaction.
        if before.hash_revision > compacted && before.compact_revision.max(0) == compacted {
            let request = HashKvRequest { revision: before.hash_revision };
            let after = process.maintenance().hash_kv(request).await.expect("HashKV succeeds").into_inner();
            let fields = |hash: &HashKvResponse| (hash.hash_revision, hash.compact_revision, hash.hash);
            assert_eq!(fields(&after), fields(&before), "the checksum (revision, compacted, hash) changed");
            self.hashes_compared += 1;
        }
    }

    pub fn compacted(&self) -> i64 {
        self.compacted
    }
}
