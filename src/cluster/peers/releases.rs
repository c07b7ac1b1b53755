//! The release of each member. The log gets a new kind of data only when all members know it. A member that does not
//! know data already in use is refused: its state would diverge.

use tonic::Status;

use super::Peers;
use crate::base::ids::MemberId;
use crate::base::version::{RELEASE, RELEASE_OF_MIXING};
use crate::pipeline::consensus::Handle;

impl Peers {
    /// Notes the release of a member.
    ///
    /// # Errors
    /// `FailedPrecondition` if the cluster uses data that this release does not know.
    pub(super) fn check_release(&self, member: MemberId, release: u32) -> Result<(), Status> {
        // A link may connect before `apply` lists its member. Other peers are not noted: they can choose any id.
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

    /// Whether the log may get data that releases before this one do not know.
    ///
    /// # Errors
    /// `FailedPrecondition`, `Unavailable`: which member prevents it, and what to do.
    pub fn all_know_this_release(&self) -> Result<(), Status> {
        self.check_all_support(RELEASE)
    }

    /// Checks that all members except standbys are connected and run a Decklog that can mix with etcd.
    ///
    /// # Errors
    /// `FailedPrecondition`, `Unavailable`: which member prevents it, and what to do.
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

    /// The same as `all_know_this_release`, for the data of any release.
    pub(crate) fn check_all_support(&self, needed: u32) -> Result<(), Status> {
        self.check_remaining_support(needed, |_name| true)
    }

    /// Like `all_know`, but members that are to be removed need not have connected. They may have an older release, and
    /// would then be refused. So the others must be a quorum. A standby never needs to have connected.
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
