//! The rules for an existing member without `--initial-cluster-state=auto`. As in etcd, the flags and the data directory
//! decide how it starts, and no peer's response stops it while it runs.

use super::NextStep;
use super::facts::{Facts, MemberFacts};
use super::verdict::{Change, Verdict};
use crate::cluster::start::history::ForcedRecovery;
use crate::cluster::start::inputs::DataState;
use crate::cluster::start::waits::Wait;

/// Decides how the member starts. Before a forced recovery, `server/startup` also polls the other members.
pub(super) fn start(facts: &Facts<'_>) -> Verdict {
    let record = &facts.persisted.member;
    if record.has_refused_force_flag {
        return NextStep::Refuse(Wait::ForceStillRefused).into();
    }
    let is_left_over = facts.stored.is_some_and(|stored| record.has_leftover_force(&stored.view));
    if facts.flags.force_new_cluster && !is_left_over {
        return NextStep::Recover(ForcedRecovery { id: facts.round.random, ..ForcedRecovery::default() })
            .into();
    }
    // With `--force-new-cluster`, the data directory opens even without its WAL. A member that has lost its votes must
    // not take part in its old cluster.
    if is_left_over && facts.stored.is_some_and(|stored| stored.state == DataState::WalMissing) {
        return NextStep::Refuse(Wait::LeftoverForceWithoutWal).into();
    }
    let warning = is_left_over.then(|| Change::Warning(Wait::LeftoverForce.to_string()));
    match &record.damage {
        Some(damage) => NextStep::Refuse(Wait::OutdatedWal(damage.cause.clone())).after(warning),
        None => NextStep::Serve.after(warning).with([Change::FencedBy(None)]),
    }
}

/// Skips all later startup rules without `--initial-cluster-state=auto`. The member still reports a split brain, and
/// explains a missing leader if its flags are the cause.
pub(super) fn keep_serving(facts: &MemberFacts<'_>) -> Verdict {
    if facts.flags.fixed_state.is_none() {
        return Verdict::pass();
    }
    // A second loss of the quorum looks the same as a flag that was forgotten, so the operator must be told how to force
    // the member again.
    if !facts.view.is_confirmed() && facts.persisted.member.has_leftover_force(facts.view) {
        return Wait::LeftoverForce.into();
    }
    NextStep::Serve.into()
}
