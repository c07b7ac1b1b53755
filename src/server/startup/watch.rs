//! Runs the decision while a member with `auto` runs. A member with a leader and with all its links has nothing to ask,
//! so it only looks at these, once per second.

use std::time::Duration;

use tokio::task::spawn_blocking;

use super::{Startup, directory};
use crate::base::ticks;
use crate::cluster::peers::Peers;
use crate::cluster::start::{
    DataState, Directory, DiskRoom, LastWrite, NextStep, OwnMember, Reporter, WaitLog,
};

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// An election takes less than this many checks.
const QUIET_CHECKS: u64 = 3;

impl Startup {
    /// Lets the decision, and not the links, judge callers and refusals. This comes before any member is served.
    pub(in crate::server) fn take_charge_of(&self, peers: &Peers) {
        if self.status.is_auto() {
            peers.trust_only(self.decider.trusted().clone());
        }
    }

    /// Runs until it is dropped, or has stopped the member.
    pub(in crate::server) async fn watch(mut self, reporter: Reporter, peers: Peers) {
        if !self.status.is_auto() {
            return;
        }
        self.try_to_store_notes().await;
        let (mut ticks, mut without_leader) = (ticks::every(CHECK_INTERVAL), 0);
        // The start has just asked.
        ticks.tick().await;
        for check in 1.. {
            ticks.tick().await;
            let had_leader = reporter.has_leader();
            without_leader = if had_leader { 0 } else { without_leader + 1 };
            self.decider.add_callers(peers.take_callers().into_iter().chain(self.status.take_callers()));
            if self.decider.is_due(check, reporter.settled()) {
                let step = tokio::select! {
                    step = self.round(&reporter) => step,
                    // Silent members must not keep this one from being ready.
                    () = async { while !reporter.has_leader() { ticks.tick().await; } }, if !had_leader => NextStep::Serve,
                };
                self.try_to_store_notes().await;
                self.status.publish(self.decider.report());
                self.take_charge_of(&peers);
                match step {
                    NextStep::Stop => return peers.note_removal(),
                    NextStep::Wait(reason) if without_leader >= QUIET_CHECKS && !reporter.has_leader() => {
                        self.log.note(&reason);
                        self.status.wait_because(&reason);
                    }
                    _ => {}
                }
            }
            if reporter.has_leader() {
                self.log = WaitLog::default();
                self.status.end_wait();
            }
        }
    }

    /// The own view is taken after the answers, so that it is at least as new.
    async fn round(&mut self, reporter: &Reporter) -> NextStep {
        let mut answers = None;
        loop {
            let view = reporter.own_view().await;
            if !view.is_confirmed() && answers.is_some() {
                let (entry, config) = (view.last_entry, self.config.clone());
                let time =
                    spawn_blocking(move || directory::log_written_at(&config)).await.unwrap_or(u64::MAX);
                self.decider.notes.own.note_idle_end(LastWrite { entry, time });
            }
            let room = if view.has_data() { DiskRoom::default() } else { directory::room(&self.config) };
            let directory = Directory::Member(Box::new(OwnMember { view, state: DataState::Running }));
            match self.decide(&directory, Some(self.decider.notes.clone()), &room, answers.take()) {
                NextStep::Ask(questions) => answers = Some(self.ask(&questions).await),
                NextStep::ReadBackupEnd(cluster) => self.read_backup_end(cluster).await,
                step => return step,
            }
        }
    }

    async fn try_to_store_notes(&mut self) {
        if let Err(error) = self.store_notes().await {
            tracing::warn!(%error, "cannot save the notes of the start");
        }
    }
}
