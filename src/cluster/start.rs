//! How any start is decided. `decision` maps the flags, the data directory, the reports of the others and the backup to
//! the next step. It has no clock, disk or network, so the simulation in `tests` runs it, too. Begin to read there.
//!
//! `inputs`, `notes` and `report` are its data, and `history` compares the data of two members. `waits` has its
//! messages. `survey` asks the others, and `status` and `reporter` answer them. `server/startup` carries the steps out.

mod decision;
mod history;
mod inputs;
mod notes;
mod report;
mod reporter;
mod status;
mod survey;
#[cfg(test)]
mod tests;
mod waits;

pub(crate) use decision::{Decider, JoinRequest, NextStep, Questions};
pub(crate) use history::Force;
pub(crate) use inputs::{
    AsideFolder, BackupContent, BackupEnd, DataState, Directory, DiskRoom, FirstStart, OwnMember, StartFlags,
    StartRound,
};
pub(crate) use notes::{Damage, DamagedPart, LastWrite, StartNotes};
pub(crate) use report::{ClusterView, FoundingPlan, ListedMember, MemberReport, PeerAnswer};
pub(crate) use reporter::{Reporter, stored_view};
pub(crate) use status::{StandbyFault, StartStatus, WaitLog, unix_millis};
pub(crate) use survey::{REPORT_PATH, request_change, serving_voter, survey};
pub(crate) use waits::Wait;

#[cfg(test)]
mod golden_tests;
