//! A simulated cluster: its raft log, its leader, and a simple reference model of the state after each write.

use std::collections::BTreeMap;

use bytes::Bytes;
use prost::Message;
use rand::RngExt;
use rand::rngs::SmallRng;

use super::member::{SimEntry, SimMember};
use crate::base::ids::{ClusterId, LogIndex, LogPosition, Term};
use crate::state::command::{Batch, Kind};
use crate::wire::etcdserverpb as pb;

pub(super) struct SimCluster {
    pub id: ClusterId,
    pub members: Vec<SimMember>,
    pub log: Vec<SimEntry>,
    /// The expected state of the cluster after each write, against which restores are checked. The first element is the
    /// state of the empty cluster.
    pub history: Vec<ModelState>,
    pub leader: Option<usize>,
    term: u64,
    /// Generates the cluster's writes. Clusters whose generators have the same seed get the same data.
    script: SmallRng,
}

#[derive(Clone, Debug)]
pub(super) struct ModelState {
    /// The simulated time, without any member's clock error, at which the cluster entered this state.
    pub since: i64,
    pub revision: i64,
    pub pairs: BTreeMap<Bytes, Bytes>,
    pub leases: usize,
}

impl SimCluster {
    pub fn new(id: ClusterId, members: Vec<SimMember>, script: SmallRng) -> Self {
        let empty = ModelState { since: 0, revision: 1, pairs: BTreeMap::new(), leases: 0 };
        Self { id, members, log: Vec::new(), history: vec![empty], leader: None, term: 0, script }
    }

    pub fn latest_state(&self) -> &ModelState {
        self.history.last().expect("the history is never empty")
    }

    /// Elects a leader if there is none and a quorum is reachable, and brings all reachable members up to date.
    pub fn settle(&mut self, random: &mut SmallRng) {
        let reachable: Vec<usize> =
            (0..self.members.len()).filter(|position| self.members[*position].is_reachable()).collect();
        let has_quorum = 2 * reachable.len() > self.members.len();
        self.leader.take_if(|leader| !has_quorum || !reachable.contains(leader));
        if has_quorum && self.leader.is_none() {
            (self.leader, self.term) =
                (Some(reachable[random.random_range(0..reachable.len())]), self.term + 1);
            self.append(Bytes::new());
        }
        for (index, member) in self.members.iter_mut().enumerate() {
            let has_leader = has_quorum && member.is_reachable();
            let mut state = member.machine.state.lock();
            (state.has_leader, state.leader_term) =
                (has_leader, (self.leader == Some(index)).then_some(Term(self.term)));
            drop(state);
            if has_leader && self.log.len() > member.logged + 5 && random.random_bool(0.3) {
                member.install_snapshot(&self.log);
            } else if has_leader {
                member.catch_up(&self.log);
            }
        }
    }

    /// Commits the next generated write, if there is a leader. Members apply it in `settle`.
    pub fn write(&mut self, now: i64, value_bytes: usize) {
        if self.leader.is_none() {
            return;
        }
        let mut state = ModelState { since: now, ..self.latest_state().clone() };
        let key = Bytes::from(format!("key{}", self.script.random_range(0..8)));
        let kind = match self.script.random_range(0..20) {
            0 => Kind::Compact(pb::CompactionRequest { revision: state.revision, physical: false }),
            1 => {
                state.leases += 1;
                Kind::LeaseGrant(pb::LeaseGrantRequest { id: state.leases as i64, ttl: 1000 })
            }
            2..6 => {
                state.revision += i64::from(state.pairs.remove(&key).is_some());
                Kind::DeleteRange(pb::DeleteRangeRequest { key, ..Default::default() })
            }
            _ => {
                let value = Bytes::from(self.script.random::<[u8; 4]>().repeat(value_bytes / 4));
                state.revision += 1;
                state.pairs.insert(key.clone(), value.clone());
                Kind::Put(pb::PutRequest { key, value, ..Default::default() })
            }
        };
        self.history.push(state);
        self.append(Batch { commands: vec![kind.into()], ..Batch::default() }.encode_to_vec().into());
    }

    fn append(&mut self, data: Bytes) {
        self.log
            .push((LogPosition { index: LogIndex(self.log.len() as u64 + 1), term: Term(self.term) }, data));
    }
}
