//! Async calls into the production `Handle`, `Leader` and lease expiry job. The simulation polls them itself instead of
//! running them on an executor.

use std::pin::Pin;
use std::task::{Context, Poll, Waker};

use tokio::runtime::{Builder, Runtime};
use tokio::sync::oneshot::error::TryRecvError;
use tonic::Status;

use super::Process;
use crate::base::ids::{LeaseId, Term};
use crate::cluster::background::leases::expire;
use crate::cluster::leader::Leader;
use crate::pipeline::consensus::ConsensusError;
use crate::state::command::{Command, MemberChange, Outcome};

thread_local! {
    /// A tokio runtime that exists only because the timeouts in `Handle` need one. It never runs, so none of those
    /// timeouts fires. Simulated clients have their own timeouts, and delays follow the simulated machine's clock.
    static TIMERS: Runtime = Builder::new_current_thread().enable_time().build().expect("a runtime is built");
}

pub type ProposalCall = Call<Outcome>;
pub type ReadCall = Call<()>;
/// A lease renewal in progress. Its result is the lease's new TTL in seconds.
pub type RenewalCall = Call<Result<i64, Status>>;

/// An async call in progress, which the simulation polls with `try_recv`.
pub struct Call<T> {
    future: Pin<Box<dyn Future<Output = Result<T, ConsensusError>>>>,
    /// The result of the first poll, kept for `try_recv` in case the call completed immediately.
    result: Poll<Result<T, ConsensusError>>,
}

impl<T> Call<T> {
    /// Starts the call by polling it once, so that its request is queued when this function returns.
    pub fn new(future: impl Future<Output = Result<T, ConsensusError>> + 'static) -> Self {
        let mut call = Self { future: Box::pin(future), result: Poll::Pending };
        call.result = call.poll();
        call
    }

    /// Polls the call. Returns `Empty` while it is pending, and `Closed` if the member's process has stopped.
    pub fn try_recv(&mut self) -> Result<Result<T, ConsensusError>, TryRecvError> {
        let early = std::mem::replace(&mut self.result, Poll::Pending);
        match if early.is_ready() { early } else { self.poll() } {
            Poll::Pending => Err(TryRecvError::Empty),
            Poll::Ready(Err(ConsensusError::Stopped)) => Err(TryRecvError::Closed),
            Poll::Ready(result) => Ok(result),
        }
    }

    fn poll(&mut self) -> Poll<Result<T, ConsensusError>> {
        TIMERS.with(|timers| {
            let _entered = timers.enter();
            self.future.as_mut().poll(&mut Context::from_waker(Waker::noop()))
        })
    }
}

impl Process {
    /// Proposes a command without retrying. `Handle::propose` retries refused proposals, which would hide the refusals
    /// from the simulation's checks.
    pub fn propose(&self, command: &Command) -> ProposalCall {
        let (handle, command) = (self.handle.clone(), command.clone());
        Call::new(async move { handle.submit(&command)?.outcome().await })
    }

    pub fn propose_change(&self, change: MemberChange) -> ProposalCall {
        let handle = self.handle.clone();
        Call::new(async move { handle.change_members(change).await })
    }

    pub fn renew(&self, id: LeaseId) -> RenewalCall {
        let leader = self.leader.clone();
        Call::new(async move { Ok(leader.renew_lease(id).await) })
    }

    pub fn expire(&self, term: Term) -> Call<()> {
        let Leader { leases, consensus, metrics, .. } = self.leader.clone();
        Call::new(async move {
            expire(&leases, &consensus, &metrics, term).await;
            Ok(())
        })
    }

    pub fn read(&self) -> ReadCall {
        let handle = self.handle.clone();
        Call::new(async move { handle.read_barrier().await })
    }
}
