//! `--initial-cluster-state=auto`: a member asks the others what they hold, and then founds a cluster, joins one, or
//! waits. `applicant`, `returning` and `majority` decide, without clock, disk or network. `survey` asks, and `reporter`
//! answers. `server` carries the decisions out.

mod applicant;
mod majority;
mod report;
mod reporter;
mod returning;
mod status;
mod survey;
#[cfg(test)]
mod tests;

pub(crate) use applicant::{Applicant, ApplicantSettings, AutoNotes, BackupContent, NextStep, SurveyRound};
pub(crate) use majority::recovery_code;
pub(crate) use report::{ClusterView, FoundingPlan, Holding, ListedMember, MemberReport, PeerAnswer};
pub(crate) use reporter::Reporter;
pub(crate) use returning::{ReturnVerdict, judge_return};
pub(crate) use status::{AutoStatus, WaitLog};
pub(crate) use survey::{REPORT_PATH, request_change, survey, survey_within};
