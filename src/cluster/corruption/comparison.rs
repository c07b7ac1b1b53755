//! One comparison of the members' current data. This member hashes its keys, requests the hash at the same revision
//! from its peers, and counts the responses as votes.

use std::collections::BTreeMap;
use std::fmt;
use std::time::{Duration, Instant};

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;

use super::route::{self, HashCallError, PeerHash};
use super::{CorruptionChecks, TableSums};
use crate::base::ids::{LogIndex, MemberId, Revision};
use crate::pipeline::consensus::ConsensusError;
use crate::state::mvcc::{self, HashKv};
use crate::wire::etcdserverpb::Member;

/// Maximum number of attempts at comparing the members' hashes. A concurrent compaction can make the hashes
/// incomparable, and the comparison is then repeated.
const ATTEMPTS: u32 = 3;

/// Why the members' data could not be compared.
#[derive(Debug, thiserror::Error)]
pub(super) enum Error {
    #[error("cannot hash this member's data: {0}")]
    Hash(#[from] mvcc::Error),
    #[error("hashing ended early: {0}")]
    Thread(#[from] tokio::task::JoinError),
    #[error(transparent)]
    Barrier(#[from] ConsensusError),
    #[error("there are no keys, so etcd's hash depends on the progress of its compaction")]
    NoKeys,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Vote {
    Hash(u32),
    Tables(TableSums),
    /// The member reports a revision or a compaction that this member has not reached, even after a read barrier.
    Ahead,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum VoteResult {
    /// All compared members reported the same hash.
    Equal,
    /// These members differ from a majority of all members.
    Outvoted(Vec<MemberId>),
    NoMajority,
}

/// The data whose hashes the members compare.
#[derive(Clone, Copy)]
pub(super) enum Subject {
    /// The keys. Holds this member's hash of them.
    Keys(HashKv),
    /// Leases, users and roles, as of the raft entry with this index.
    Tables(LogIndex),
}

impl Subject {
    pub fn revision(self) -> Option<i64> {
        match self {
            Self::Keys(local_hash) => Some(local_hash.revision.0),
            Self::Tables(_) => None,
        }
    }
}

pub(super) struct Comparison {
    pub subject: Subject,
    /// The vote (reported hash) of each compared member, including this one.
    pub votes: BTreeMap<MemberId, Vote>,
    /// The ID of each member that provided no comparable hash, and why it did not, formatted for log output.
    pub skipped: Vec<String>,
    /// This member's ID, if it is a standby (a permanent learner). A standby can be found to differ from the majority,
    /// but never counts towards a majority.
    standby: Option<MemberId>,
}

impl Comparison {
    /// Counts the votes, which are the hashes that the members reported. As in etcd, the total that a majority is
    /// measured against includes learners and members without a vote.
    pub fn result(&self) -> VoteResult {
        if self.votes.values().min() == self.votes.values().max() {
            return VoteResult::Equal;
        }
        let counted = || self.votes.iter().filter(|(id, _)| Some(**id) != self.standby).map(|(_, vote)| vote);
        let total = counted().count() + self.skipped.len();
        let is_majority = |vote: &&Vote| 2 * counted().filter(|other| other == vote).count() > total;
        let Some(majority) = self.votes.values().find(is_majority) else { return VoteResult::NoMajority };
        let outvoted = self.votes.iter().filter(|(_, vote)| *vote != majority);
        VoteResult::Outvoted(outvoted.map(|(member, _)| *member).collect())
    }
}

impl fmt::Display for Comparison {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.subject {
            Subject::Keys(local_hash) => {
                write!(f, "at revision {}, compacted at {}", local_hash.revision, local_hash.compacted)?
            }
            Subject::Tables(index) => write!(f, "after entry {index}")?,
        }
        for (member, vote) in &self.votes {
            match vote {
                Vote::Hash(hash) => write!(f, ", member {:x} has hash {hash}", member.0)?,
                Vote::Tables(TableSums { leases, users }) => {
                    write!(
                        f,
                        ", member {:x} has checksum {leases:x} for leases and {users:x} for users and roles",
                        member.0
                    )?;
                }
                Vote::Ahead => write!(f, ", member {:x} is ahead of the log", member.0)?,
            }
        }
        self.skipped.iter().try_for_each(|skipped| write!(f, "; {skipped}"))
    }
}

impl CorruptionChecks {
    /// Creates a comparison that holds only this member's vote (its hash).
    pub(super) fn new_comparison(&self, subject: Subject, local_vote: Vote) -> Comparison {
        let (votes, standby) =
            (BTreeMap::from([(self.local_id, local_vote)]), self.is_standby().then_some(self.local_id));
        Comparison { subject, votes, skipped: Vec::new(), standby }
    }

    /// Compares the hash of the keys with all peers, and retries if a compaction interferes. Calls `on_majority` once a
    /// majority has reported this member's hash, without waiting for the remaining responses.
    pub(super) async fn compare(&self, on_majority: impl Fn()) -> Result<Comparison, Error> {
        for _ in 1..ATTEMPTS {
            let compacted = self.reader.compacted();
            let outcome = self.compare_once(&on_majority).await;
            let is_decided = outcome.as_ref().is_ok_and(|comparison| {
                comparison.votes.len() > comparison.skipped.len() || comparison.result() != VoteResult::Equal
            });
            if is_decided || self.reader.compacted() == compacted {
                return outcome;
            }
        }
        self.compare_once(&on_majority).await
    }

    async fn compare_once(&self, on_majority: &impl Fn()) -> Result<Comparison, Error> {
        let (snapshot, start) = (self.reader.snapshot(), Instant::now());
        let hashing = move || snapshot.hash_kv(0).map(|local_hash| (local_hash, snapshot.has_keys()));
        let (local_hash, has_keys) = tokio::task::spawn_blocking(hashing).await??;
        if !has_keys && local_hash.compacted > Revision(0) && self.is_mixed() {
            return Err(Error::NoKeys);
        }
        // For the revision of a compaction, a member returns the hash that it computed during that compaction. That
        // hash says nothing about its current data, and follows a different rule if there are no keys. Revision 0 makes
        // it always read its data.
        let revision = if has_keys && local_hash.revision > local_hash.compacted {
            local_hash.revision
        } else {
            Revision(0)
        };
        let peers = self.peers_to_compare();
        // A member computes one hash at a time, and all its peers may send requests at once, so the timeout allows for
        // queuing.
        let timeout = self.consensus.request_timeout() + start.elapsed().mul_f64(2.0 * peers.len() as f64);
        let query = async |member| (member, self.request_hash(member, revision, timeout).await);
        let mut calls: FuturesUnordered<_> = peers.iter().map(query).collect();
        let (mut responses, mut equal) = (Vec::new(), 1);
        while let Some((member, response)) = calls.next().await {
            equal += usize::from(response.as_ref().is_ok_and(|response| response.hash == local_hash));
            if 2 * equal > peers.len() + 1 {
                on_majority();
            }
            responses.push((MemberId(member.id), response));
        }
        // After this read barrier, this member has applied every entry that any of the peers' hash responses reflects.
        self.consensus.read_barrier().await?;
        let mut comparison = self.new_comparison(Subject::Keys(local_hash), Vote::Hash(local_hash.hash));
        for (member, response) in responses {
            match response
                .map_err(|error| error.to_string())
                .and_then(|response| self.vote(response, local_hash))
            {
                Ok(vote) => drop(comparison.votes.insert(member, vote)),
                Err(reason) => comparison.skipped.push(format!("member {:x}: {reason}", member.0)),
            }
        }
        Ok(comparison)
    }

    fn vote(&self, PeerHash { hash, current }: PeerHash, local_hash: HashKv) -> Result<Vote, String> {
        if current > self.reader.revision() || hash.compacted > self.reader.compacted() {
            Ok(Vote::Ahead)
        } else if (hash.revision, hash.compacted) == (local_hash.revision, local_hash.compacted) {
            Ok(Vote::Hash(hash.hash))
        } else {
            Err(format!("its hash is for revision {}, compacted at {}", hash.revision, hash.compacted))
        }
    }

    pub(super) async fn request_hash(
        &self,
        member: &Member,
        revision: Revision,
        timeout: Duration,
    ) -> Result<PeerHash, HashCallError> {
        route::request_hash(self.cluster, member, revision, &self.tls, timeout).await
    }
}
