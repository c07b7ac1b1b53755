//! How any start is decided. `decision` maps the flags, the data directory, the reports of the others and the backup to
//! the next step. It has no clock, disk or network, so the simulation in `tests` runs it, too. Begin to read there.
//!
//! `inputs`, `notes` and `report` are its data, and `history` compares the data of two members. `waits` has its
//! messages. `survey` asks the others, and `status` and `reporter` answer them. `server/startup` carries the steps out.

mod decision;
mod history;
mod inputs;
mod persisted;
mod poll;
mod report;
mod reporter;
mod status;
#[cfg(test)]
mod tests;
mod waits;

pub(crate) use decision::{Decider, JoinRequest, NextStep, PollRequest};
pub(crate) use history::ForcedRecovery;
pub(crate) use inputs::{
    BackupContent, BackupEnd, DataState, Directory, DiskSpace, FixedClusterState, LocalMember, RoundInput,
    SetAsideDir, StartFlags,
};
pub(crate) use persisted::{Damage, DamagedPart, LastWrite, PersistedState};
pub(crate) use poll::{REPORT_PATH, poll_peers, request_change, serving_voter};
pub(crate) use report::{BootstrapPlan, ClusterView, ListedMember, MemberReport, PeerResponse};
pub(crate) use reporter::{Reporter, stored_view};
pub(crate) use status::{StandbyFault, StartStatus, WaitLog, unix_millis};
pub(crate) use waits::Wait;

#[cfg(test)]
mod golden_tests;
