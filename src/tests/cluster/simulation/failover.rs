//! A client with all endpoints, which writes without a pause. It leaves a member only if that is dead or sick, as gRPC
//! does with `pick_first`. After an error or a timeout it tries the same member again, unless it is told to leave
//! then, as etcd's Go client does.

use tokio::sync::oneshot::error::TryRecvError;

use super::super::process::ProposalCall;
use super::clients::put;
use super::tokens::as_root;
use super::{REQUEST_TIMEOUT, Simulation, TICK};
use crate::state::command::Kind;

const CALL_INTERVAL: u64 = 3 * TICK;

pub(super) struct FailoverClient {
    machine: usize,
    /// The running call, with its start.
    call: Option<(u64, ProposalCall)>,
    next_call: u64,
    pub served_at: u64,
    switches_after_failure: bool,
}

impl FailoverClient {
    pub fn new(machine: usize, now: u64, switches_after_failure: bool) -> Self {
        Self { machine, call: None, next_call: now, served_at: now, switches_after_failure }
    }

    /// Called once per unit of time.
    pub fn step(&mut self, cluster: &mut Simulation) {
        let (now, is_unhealthy) = (cluster.now, cluster.is_unhealthy(self.machine));
        let Some(process) = cluster.machines[self.machine].process.as_ref().filter(|_| !is_unhealthy) else {
            cluster.coverage.count("client moved");
            (self.machine, self.call) = ((self.machine + 1) % cluster.committed.voters().len(), None);
            return;
        };
        let Some((sent_at, call)) = &mut self.call else {
            if self.next_call <= now {
                let command = as_root(Kind::Put(put("failover".to_owned(), now.to_string(), 0)));
                self.call = Some((now, process.propose(&command)));
            }
            return;
        };
        match call.try_recv() {
            Err(TryRecvError::Empty) if now - *sent_at < REQUEST_TIMEOUT => return,
            Ok(Ok(_)) => self.served_at = now,
            _ if self.switches_after_failure => {
                self.machine = (self.machine + 1) % cluster.committed.voters().len();
            }
            _ => {}
        }
        (self.call, self.next_call) = (None, now + CALL_INTERVAL);
    }
}
