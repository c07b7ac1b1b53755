//! Runs the decision while a member runs. A member with a leader and with all its links has nothing to ask,
//! so it only looks at these, once per second.

use std::time::Duration;

use super::{Startup, directory};
use crate::base::recent_warnings::RecentWarnings;
use crate::base::ticks;
use crate::cluster::peers::Peers;
use crate::cluster::start::{DataState, Directory, DiskRoom, NextStep, OwnMember, Reporter, WaitLog};

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// An election takes less than this many checks.
const QUIET_CHECKS: u64 = 3;

impl Startup {
    /// Lets the decision, and not the links, judge callers and refusals. This comes before any member is served.
    pub(in crate::server) fn take_charge_of(&self, peers: &Peers) {
        if self.status.is_auto() {
            peers.trust_only(self.decider.memory.trusted.clone());
        }
    }

    /// Runs until it is dropped, or has stopped the member.
    pub(in crate::server) async fn watch(mut self, reporter: Reporter, peers: Peers) {
        self.try_to_store_notes().await;
        let (mut ticks, mut without_leader) = (ticks::every(CHECK_INTERVAL), 0);
        // The start has just asked.
        ticks.tick().await;
        for check in 1.. {
            ticks.tick().await;
            self.status.note_revision(reporter.reader.revision().0);
            let had_leader = reporter.has_leader();
            without_leader = if had_leader { 0 } else { without_leader + 1 };
            self.decider.add_callers(peers.take_callers().into_iter().chain(self.status.take_callers()));
            if self.decider.is_due(check, reporter.settled()) {
                let step = tokio::select! {
                    step = self.round(&reporter) => step,
                    // Silent members must not keep this one from being ready.
                    () = async { while !reporter.has_leader() { ticks.tick().await; } }, if !had_leader => NextStep::Serve,
                };
                let is_stored = self.try_to_store_notes().await;
                self.status.publish(self.decider.report());
                self.take_charge_of(&peers);
                match step {
                    // Without the reason in its notes, a stopped member would count as removed. The next round tries again.
                    NextStep::Stop if is_stored || self.decider.notes.removed.is_some() => {
                        return peers.note_removal();
                    }
                    NextStep::Wait(reason) if without_leader >= QUIET_CHECKS && !reporter.has_leader() => {
                        self.log.note(&reason.to_string());
                        self.status.wait_because(&reason.to_string());
                    }
                    _ => {}
                }
            }
            if reporter.has_leader() {
                self.log = WaitLog::default();
                self.status.end_wait();
            } else if without_leader >= QUIET_CHECKS {
                self.advise_standby(&reporter);
            }
        }
    }

    /// The own view is taken after the answers, so that it is at least as new.
    async fn round(&mut self, reporter: &Reporter) -> NextStep {
        let mut answers = None;
        loop {
            let view = reporter.own_view().await;
            let room = if view.has_data() { DiskRoom::default() } else { directory::room(&self.config) };
            let directory = Directory::Member(Box::new(OwnMember { view, state: DataState::Running }));
            match self.decide(&directory, Some(self.decider.notes.clone()), &room, answers.take()) {
                NextStep::Ask(questions) => answers = Some(self.ask(&questions).await),
                NextStep::ReadBackupEnd(cluster) => self.read_backup_end(cluster).await,
                step => return step,
            }
        }
    }

    async fn try_to_store_notes(&mut self) -> bool {
        let stored = if self.status.is_auto() { self.store_notes().await } else { Ok(()) };
        static FAILURES: RecentWarnings<()> = RecentWarnings::new();
        if let Err(error) = &stored
            && FAILURES.admit(())
        {
            tracing::warn!(%error, "cannot save the startup state");
        }
        stored.is_ok()
    }
}
