//! A simulated client that knows all endpoints and writes continuously, for measuring outages.
//!
//! The client switches to the next member only if its current member is down or unhealthy, as gRPC does with
//! `pick_first`. After an error or a timeout, it retries the same member, unless `switches_after_failure` makes it
//! switch, as etcd's Go client does.

use tokio::sync::oneshot::error::TryRecvError;

use super::super::process::ProposalCall;
use super::clients::put;
use super::tokens::as_root;
use super::{REQUEST_TIMEOUT, Simulation, TICK};
use crate::state::command::Kind;

const CALL_INTERVAL: u64 = 3 * TICK;

pub(super) struct FailoverClient {
    machine: usize,
    /// The write in progress, with the time at which it was sent.
    call: Option<(u64, ProposalCall)>,
    next_call: u64,
    /// When a write last succeeded.
    pub served_at: u64,
    switches_after_failure: bool,
}

impl FailoverClient {
    pub fn new(machine: usize, now: u64, switches_after_failure: bool) -> Self {
        Self { machine, call: None, next_call: now, served_at: now, switches_after_failure }
    }

    /// Advances the client. Must be called once per simulation time unit.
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
