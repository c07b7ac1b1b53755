//! Runs the decision while a member runs. A member with a leader and with all its links has nothing to ask,
//! so it only looks at these, once per second.

use std::time::Duration;

use super::{Startup, directory};
use crate::base::recent_warnings::RecentWarnings;
use crate::base::ticks;
use crate::cluster::peers::Peers;
use crate::cluster::start::{DataState, Directory, DiskSpace, LocalMember, NextStep, Reporter, WaitLog};

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// An election takes less than this many checks.
const ELECTION_CHECKS: u64 = 3;

impl Startup {
    /// Lets the decision, and not the links, judge callers and refusals. This comes before any member is served.
    pub(in crate::server) fn update_trusted_peers(&self, peers: &Peers) {
        if self.status.is_auto() {
            peers.trust_only(self.decider.volatile.trusted.clone());
        }
    }

    /// Runs until it is dropped, or has stopped the member.
    pub(in crate::server) async fn monitor(mut self, reporter: Reporter, peers: Peers) {
        self.try_to_save_state().await;
        let (mut ticks, mut without_leader) = (ticks::every(CHECK_INTERVAL), 0);
        // The start has just asked.
        ticks.tick().await;
        for check in 1.. {
            ticks.tick().await;
            self.status.record_revision(reporter.reader.revision().0);
            let had_leader = reporter.has_leader();
            without_leader = if had_leader { 0 } else { without_leader + 1 };
            self.decider.add_callers(peers.take_callers().into_iter().chain(self.status.take_callers()));
            if self.decider.is_due(check, reporter.settled()) {
                let step = tokio::select! {
                    step = self.round(&reporter) => step,
                    // Silent members must not keep this one from being ready.
                    () = async { while !reporter.has_leader() { ticks.tick().await; } }, if !had_leader => NextStep::Serve,
                };
                let is_stored = self.try_to_save_state().await;
                self.status.publish(self.decider.report());
                self.update_trusted_peers(&peers);
                match step {
                    // Without the reason in its notes, a stopped member would count as removed. The next round tries again.
                    NextStep::Stop if is_stored || self.decider.persisted.removed_id.is_some() => {
                        return peers.signal_removal();
                    }
                    NextStep::Wait(reason) if without_leader >= ELECTION_CHECKS && !reporter.has_leader() => {
                        self.wait_log.log(&reason.to_string());
                        self.status.wait_because(&reason.to_string());
                    }
                    _ => {}
                }
            }
            if reporter.has_leader() {
                self.wait_log = WaitLog::default();
                self.status.end_wait();
            } else if without_leader >= ELECTION_CHECKS {
                self.advise_standby(&reporter);
            }
        }
    }

    /// The own view is taken after the answers, so that it is at least as new.
    async fn round(&mut self, reporter: &Reporter) -> NextStep {
        let mut responses = None;
        loop {
            let view = reporter.local_view().await;
            let space =
                if view.has_data() { DiskSpace::default() } else { directory::disk_space(&self.config) };
            let directory = Directory::Member(Box::new(LocalMember { view, state: DataState::Running }));
            match self.decide(&directory, Some(self.decider.persisted.clone()), &space, responses.take()) {
                NextStep::Poll(request) => responses = Some(self.poll(&request).await),
                NextStep::ReadBackupEnd(cluster) => self.read_backup_end(cluster).await,
                step => return step,
            }
        }
    }

    async fn try_to_save_state(&mut self) -> bool {
        let stored = if self.status.is_auto() { self.save_state().await } else { Ok(()) };
        static FAILURES: RecentWarnings<()> = RecentWarnings::new();
        if let Err(error) = &stored
            && FAILURES.admit(())
        {
            tracing::warn!(%error, "cannot save the startup state");
        }
        stored.is_ok()
    }
}
