//! A member whose data is damaged, unreadable or outdated. Its data stays as it is until the others can replace it, so
//! members that are damaged at once lose nothing more.
//!
//! | damaged | the member needs | and then |
//! | --- | --- | --- |
//! | the store | a running member that does not lag too far | fetches a snapshot. Its log has its votes, so it keeps its id |
//! | the log | a leader that was confirmed without it | has its id removed, and joins like any removed member |
//! | the notes | the same | serves, because its history is the one that counts |

use super::joining::needed_bytes;
use super::member::OwnSide;
use super::rivals::EMPTY_IT;
use super::{Decider, JoinRequest, NextStep};
use crate::cluster::start::inputs::{OwnMember, StartRound};
use crate::cluster::start::notes::{Damage, DamagedPart};
use crate::cluster::start::report::ClusterView;

const MINUTE: u64 = 60_000;
const DAY: u64 = 24 * 60 * MINUTE;
/// Each repair loads another member with a snapshot. So only this many in a day begin at once.
const PROMPT_REPAIRS: usize = 3;
/// The minutes before each further one.
const PAUSES: [u64; 5] = [10, 40, 160, 640, 1440];
const LAST_RESORT: &str = "If no member has intact data, restore a backup, or run decklog rescue";

impl Decider {
    /// The worst damage that this start has found, or that an earlier one has noted.
    pub(super) fn damage(&self) -> Option<&Damage> {
        self.found_damage.iter().chain(&self.notes.own.damage).max_by_key(|damage| damage.part)
    }

    /// The last term in which another member has seen a vote of this one. A log without that vote is outdated.
    pub fn witnessed_vote(&self) -> u64 {
        self.memory.witnessed_vote
    }

    /// The last `NextStep::RepairStore` has found no source, so it does not count as a repair.
    pub fn postpone_repair(&mut self) {
        self.notes.repairs.pop();
    }

    /// Without `auto`, nothing replaces a log that is known to be outdated. Opening the data finds other damage.
    pub(super) fn refuse_outdated_log(&self) -> Option<NextStep> {
        let damage = self.notes.own.damage.as_ref()?;
        Some(NextStep::Refuse(format!(
            "{}: empty its data directory and start it with --rejoin",
            damage.cause
        )))
    }

    pub(super) fn as_damaged(
        &mut self,
        Damage { part, cause, may_have_passed, needed_entry }: Damage,
        own: &OwnMember,
        side: &OwnSide<'_>,
        round: &StartRound<'_>,
    ) -> NextStep {
        let is_alone = own.view.members.len() <= 1 && side.mates.is_empty();
        // Earlier releases do not tell where their log ends.
        let has_entry = |view: &ClusterView| view.own == 0 || view.last_entry.1 >= needed_entry;
        let has_source =
            side.led.is_some() || side.mates.iter().filter_map(|(report, _)| report.view()).any(has_entry);
        match (part, side.led) {
            // A fault of shared storage may have stopped all members. The wait keeps a lasting one from causing a loop.
            (_, None) if may_have_passed && round.uptime < self.flags.patience => NextStep::Wait(format!(
                "{cause}. Unless the others have a leader soon, this member reads its data again"
            )),
            (_, None) if may_have_passed => {
                self.notes.own.damage = None;
                NextStep::Repeat
            }
            (DamagedPart::Notes, Some(_)) => {
                self.remarks.push(format!("{cause}, but the others have confirmed this member"));
                self.notes.own.damage = None;
                NextStep::Repeat
            }
            (DamagedPart::Notes, None) => {
                let reason = format!(
                    "{cause}, so this member cannot tell whether it has given way to another cluster. It serves when \
                     other members have a leader. If no other cluster has replaced this one, start it once with \
                     --initial-cluster-state=existing instead"
                );
                if is_alone { NextStep::Refuse(reason) } else { NextStep::Wait(reason) }
            }
            // Opening the directory names the cause, and the remedies of a single member.
            (DamagedPart::Log, _) if is_alone && self.found_damage.is_some() => NextStep::Serve,
            (DamagedPart::Log, Some(led)) => self.resign(&cause, own, led, side, round),
            (DamagedPart::Log, None) => NextStep::Wait(format!(
                "{cause}. This member may have lost votes, so it keeps its data, and is replaced when the others have \
                 a leader. Start them, and follow the advice in their logs. If they run etcd or Decklog 0.2.0, \
                 {EMPTY_IT}. {LAST_RESORT}"
            )),
            (DamagedPart::Store, led) if has_source => {
                self.count_repair(&cause, round.clock).map_or_else(NextStep::Wait, |()| {
                    NextStep::RepairStore { cause, room: led.map(needed_bytes) }
                })
            }
            (DamagedPart::Store, _) => NextStep::Wait(format!(
                "{cause}. This member keeps its data until another one can provide a snapshot. Start the others. \
                 {LAST_RESORT}"
            )),
        }
    }

    /// The removal comes before any change of the data. Its commit proves that a majority has all acknowledged writes.
    fn resign(
        &mut self,
        cause: &str,
        own: &OwnMember,
        led: &ClusterView,
        side: &OwnSide<'_>,
        round: &StartRound<'_>,
    ) -> NextStep {
        let id = own.view.own;
        let is_listed_here = led.member(id).is_some_and(|listed| listed.has_any(&self.flags.urls));
        if !is_listed_here || side.mates.iter().any(|(report, view)| view.own == id && report.is_active()) {
            return NextStep::Wait(format!(
                "{cause}. The cluster knows this member at another place, so this may be a copy. Mount the right \
                 volume, or {EMPTY_IT}"
            ));
        }
        if !self.notes.own.has_resigned {
            if let Err(pause) = self.count_repair(cause, round.clock) {
                return NextStep::Wait(pause);
            }
            self.notes.own.has_resigned = true;
            self.remarks.push(format!("{cause}; this member gives up its id, and joins again"));
        }
        NextStep::Request(Box::new(led.clone()), JoinRequest::Remove(id))
    }

    /// # Errors
    /// The reason for a pause, if the disk keeps failing.
    fn count_repair(&mut self, cause: &str, clock: u64) -> Result<(), String> {
        let repairs = &mut self.notes.repairs;
        repairs.retain(|time| time.abs_diff(clock) < DAY);
        if let (Some(late), Some(last)) = (repairs.len().checked_sub(PROMPT_REPAIRS), repairs.last()) {
            let minutes = PAUSES[late.min(PAUSES.len() - 1)];
            if last.abs_diff(clock) < minutes * MINUTE {
                return Err(format!(
                    "{cause}. The disk keeps failing: after {} repairs in a day, the next one waits {minutes} minutes. \
                     Replace the disk. To join at once while the others have a leader, {EMPTY_IT}",
                    repairs.len()
                ));
            }
        }
        repairs.push(clock);
        Ok(())
    }
}
