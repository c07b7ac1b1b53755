//! Generates operation sequences from a seed: the random requests that both servers receive.
//!
//! A sequence is independent of the store that it runs on. Small positive revisions in its requests are relative to the
//! store's revision at the start of the sequence. Lease IDs from `SERVER_CHOSEN` on are placeholders for IDs that the
//! server chose. `resolve` replaces both with real numbers.

pub mod kv;
pub mod lease;
pub mod txn;
pub mod watch;

use decklog::internal::wire::etcdserverpb::{
    CompactionRequest, DeleteRangeRequest, HashKvRequest, LeaseGrantRequest, LeaseKeepAliveRequest,
    LeaseLeasesRequest, LeaseRevokeRequest, LeaseTimeToLiveRequest, PutRequest, RangeRequest, TxnRequest,
    WatchCreateRequest,
};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

/// Revisions from this one on are sent unchanged. Smaller positive ones are relative to the start of the sequence.
pub const FIRST_LITERAL_REVISION: i64 = 1_000_000_000;
/// Lease ID `SERVER_CHOSEN + n` stands for the n-th lease ID that the server chose during the sequence.
pub const SERVER_CHOSEN: i64 = 5_000_000_000;

#[derive(Clone, Debug, PartialEq)]
pub enum Step {
    Range(RangeRequest),
    Put(PutRequest),
    DeleteRange(DeleteRangeRequest),
    Txn(TxnRequest),
    Compact(CompactionRequest),
    HashKv(HashKvRequest),
    LeaseGrant(LeaseGrantRequest),
    LeaseRevoke(LeaseRevokeRequest),
    LeaseTimeToLive(LeaseTimeToLiveRequest),
    LeaseLeases(LeaseLeasesRequest),
    LeaseKeepAlive(LeaseKeepAliveRequest),
    WatchCreate(WatchCreateRequest),
    /// Cancels watch `id` of the `stream`-th watch stream.
    WatchCancel {
        stream: usize,
        id: i64,
    },
    WatchProgress {
        stream: usize,
    },
}

impl Step {
    /// Checks whether a member may serve the step from its local state, which can be stale.
    pub fn is_local(&self) -> bool {
        match self {
            Self::Range(request) => request.serializable,
            // A transaction without operations, or with serializable reads only, reads the local state.
            Self::Txn(_) => true,
            Self::HashKv(_)
            | Self::LeaseTimeToLive(_)
            | Self::LeaseLeases(_)
            | Self::LeaseKeepAlive(_)
            | Self::WatchCreate(_)
            | Self::WatchCancel { .. }
            | Self::WatchProgress { .. } => true,
            Self::Put(_)
            | Self::DeleteRange(_)
            | Self::Compact(_)
            | Self::LeaseGrant(_)
            | Self::LeaseRevoke(_) => false,
        }
    }
}

/// Generates the steps of one operation sequence.
pub struct Generator {
    random: StdRng,
    prefix: String,
    /// The index of the current step, from which the number of existing revisions is estimated.
    step: usize,
}

/// Generates the `index`-th operation sequence of a seed, with `steps` steps. The result is deterministic.
pub fn generate(seed: u64, index: u64, steps: usize) -> Vec<Step> {
    let mut generator = Generator::new(seed, index);
    (0..steps)
        .map(|step| {
            generator.step = step;
            generator.any_step()
        })
        .collect()
}

impl Generator {
    pub fn new(seed: u64, index: u64) -> Self {
        let random = StdRng::seed_from_u64(seed.wrapping_mul(1_000_003).wrapping_add(index));
        Self { random, prefix: format!("p{index}/"), step: 0 }
    }

    fn any_step(&mut self) -> Step {
        match self.below(100) {
            0..25 => Step::Put(self.put()),
            25..43 => Step::Range(self.range()),
            43..50 => Step::DeleteRange(self.delete_range()),
            50..70 => Step::Txn(txn::avoid_etcd_crash(self.txn(3))),
            70..73 => Step::Compact(self.compaction()),
            73..75 => Step::HashKv(HashKvRequest { revision: self.revision() }),
            75..88 => self.lease_step(),
            _ => self.watch_step(),
        }
    }

    pub fn below(&mut self, bound: u32) -> u32 {
        self.random.random_range(0..bound)
    }

    pub fn one_in(&mut self, n: u32) -> bool {
        self.below(n) == 0
    }

    pub fn pick<T: Clone>(&mut self, choices: &[T]) -> T {
        choices[self.random.random_range(0..choices.len())].clone()
    }

    /// Picks one of a few keys, so that the requests of a sequence affect each other. Rarely, the key is empty.
    pub fn key(&mut self) -> bytes::Bytes {
        if self.one_in(60) {
            return bytes::Bytes::new();
        }
        let suffix: &[u8] =
            self.pick(&[b"a", b"a", b"b", b"b", b"c", b"a/x", b"d", b"", b"\0", b"a\xff", b"\xff\xff"]);
        [self.prefix.as_bytes(), suffix].concat().into()
    }

    /// Picks a range end: none (a single key), the end of all keys, the end of the prefix, `key` itself, or another
    /// key.
    pub fn range_end(&mut self, key: &[u8]) -> bytes::Bytes {
        match self.below(12) {
            0..5 => bytes::Bytes::new(),
            5 => bytes::Bytes::from_static(b"\0"),
            6 => bytes::Bytes::copy_from_slice(key),
            7..9 => self.whole_prefix_end(),
            _ => self.key(),
        }
    }

    /// Picks a revision: zero, negative, far in the future, or up to about the current revision.
    pub fn revision(&mut self) -> i64 {
        match self.below(16) {
            0..5 => 0,
            5 => self.pick(&[-1, i64::MIN]),
            6 => self.pick(&[FIRST_LITERAL_REVISION, i64::MAX]),
            _ => {
                let current = self.step as u32 / 2 + 3;
                i64::from(self.below(current)) + 1
            }
        }
    }
}
