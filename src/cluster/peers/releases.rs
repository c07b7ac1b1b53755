//! Tracks each member's *release*, a number that increases when Decklog adds a new kind of replicated data. Such data
//! is written to the raft log only when all members support it. A member that does not support data already in use is
//! rejected, because its state would diverge.

use tonic::Status;

use super::Peers;
use crate::base::ids::MemberId;
use crate::base::version::RELEASE_OF_MIXING;
use crate::pipeline::consensus::Handle;

impl Peers {
    /// Records a member's release, and checks that it supports the data that the cluster uses.
    ///
    /// # Errors
    /// `FailedPrecondition` if the cluster uses data that `release` does not support.
    pub(super) fn check_release(&self, member: MemberId, release: u32) -> Result<(), Status> {
        // Record linked peers too, because a link may connect before `apply` lists its member. Other peers are not
        // recorded, because they can choose any ID.
        if self.has_link(member) || self.0.tables.members.now().contains(member) {
            self.0.releases.lock().insert(member, release);
        }
        if release >= self.0.tables.needed_release() {
            return Ok(());
        }
        Err(Status::failed_precondition(
            "the cluster uses a feature that this member's release of Decklog does not support: upgrade it",
        ))
    }

    /// Checks that all members except standbys (permanent learners) are connected, and run a Decklog release that
    /// supports mixed etcd/Decklog clusters.
    ///
    /// # Errors
    /// `FailedPrecondition` or `Unavailable`, with the member that fails the check and the remedy.
    pub(crate) fn check_all_run_decklog(&self, consensus: &Handle) -> Result<(), Status> {
        for member in self.0.tables.members.list().iter().filter(|member| member.id != self.0.member.0) {
            let (id, name) = (MemberId(member.id), &member.name);
            let why = match consensus.progress().connections.since(id) {
                None if member.is_standby() => continue,
                None => "is not connected: start it, or remove it",
                Some(_) if self.runs_etcd(id) => "runs etcd: convert it first",
                Some(_) => continue,
            };
            return Err(Status::failed_precondition(format!("decklog: member {:x} ({name}) {why}", id.0)));
        }
        self.check_all_support(RELEASE_OF_MIXING)
    }

    /// Checks that all members run release `needed` or later, so that data introduced by that release may be written to
    /// the raft log.
    pub(crate) fn check_all_support(&self, needed: u32) -> Result<(), Status> {
        self.check_remaining_support(needed, |_name| true)
    }

    /// Checks that the members run release `needed` or later. Two kinds of members are exempt if they have not
    /// connected yet: standbys (permanent learners), and members that are about to be removed (`stays` returns false
    /// for their name). An exempt member may run an older release and be rejected later, so the voters with a known
    /// release must form a quorum.
    pub(crate) fn check_remaining_support(
        &self,
        needed: u32,
        stays: impl Fn(&str) -> bool,
    ) -> Result<(), Status> {
        if self.0.tables.needed_release() >= needed {
            return Ok(());
        }
        let releases = self.0.releases.lock();
        let voters = self.0.tables.members.now().voters();
        let is_known = |id: &&u64| **id == self.0.member.0 || releases.contains_key(&MemberId(**id));
        let has_contacted_quorum = voters.iter().filter(is_known).count() > voters.len() / 2;
        for member in self.0.tables.members.list().iter().filter(|member| member.id != self.0.member.0) {
            let (id, name) = (member.id, &member.name);
            match releases.get(&MemberId(id)) {
                Some(release) if *release >= needed => {}
                Some(_older) => {
                    let text = format!(
                        "decklog: the release of member {id:x} ({name}) does not support this request: upgrade it"
                    );
                    return Err(Status::failed_precondition(text));
                }
                None if has_contacted_quorum && (!stays(name) || member.is_standby()) => {}
                None => {
                    let text = format!(
                        "decklog: member {id:x} ({name}) has not connected yet, and may not support this request: \
                         start it, or remove it"
                    );
                    return Err(Status::unavailable(text));
                }
            }
        }
        Ok(())
    }
}
