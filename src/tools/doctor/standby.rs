//! The `standby` check, and the summary line for each standby (a permanent learner). A standby advertises no client
//! URL, so it is sampled only if the user passes it in `--endpoints`. For a standby, a limit on its lag replaces the
//! `quorum` and `lag` checks, because no client or commit waits for it.

use super::cluster_state::{ClusterState, Server, name_of};
use super::report::Finding;
use crate::tools::standby::DIVERGED_REMEDY;

/// The most that a standby (a permanent learner) may lag. It equals the threshold of the alert in `deploy/alerts.yaml`.
const MAX_LAG_SECONDS: f64 = 30.0;

/// Returns the text about each standby (permanent learner) for the summary of the doctor's report. Each sentence starts
/// with a space, so that it can be appended.
pub(super) fn summary(cluster: &ClusterState) -> String {
    let sampled = cluster.servers.iter().filter(|server| server.is_standby()).map(|server| {
        let lag = server.standby_health().map(|it| format!(", with a lag of {:.3} s", it.lag_seconds));
        let hash = server.standby_hash.map(|hash| {
            let verdict =
                if hash_differs(server, cluster) == Some(false) { " matches the voters'" } else { "" };
            format!(" Its hash at revision {}{verdict}: {}.", hash.revision, hash.value)
        });
        format!(" {} is a standby{}.{}", server.name(), lag.unwrap_or_default(), hash.unwrap_or_default())
    });
    let unsampled =
        cluster.members.values().filter(|it| it.is_standby() && cluster.server_of(it.id).is_none());
    sampled.chain(unsampled.map(|member| format!(" {} is a standby.", name_of(member)))).collect()
}

pub(super) fn check(server: &Server, cluster: &ClusterState, findings: &mut Vec<Finding>) -> Option<()> {
    if !server.is_standby() {
        return Some(());
    }
    let health = server.standby_health();
    if health.is_some_and(|health| health.has_diverged) {
        let text =
            "The standby has diverged from the voters, so it rejects reads and has stopped its backup.";
        findings.push(Finding::problem(text, DIVERGED_REMEDY));
    } else if hash_differs(server, cluster) == Some(true) {
        findings.push(Finding::problem("The standby's hash differs from the voters'.", DIVERGED_REMEDY));
    } else if cluster.hashes.is_some() && server.standby_hash.is_none() {
        let text = "The standby did not return a hash for the voters' revision.";
        findings.push(Finding::skipped(text, "Retry once it has caught up."));
    }
    let lag = health?.lag_seconds;
    if lag > MAX_LAG_SECONDS || server.lacks_leader() {
        let state = if server.lacks_leader() { "has no leader and lags" } else { "lags" };
        let text = format!("The standby {state} by {lag:.0} s.");
        let remedy = match cluster.has_quorum() {
            true => "Check its disk, CPU and connection to the leader.",
            false if health?.has_diverged => "Check the voters. Do not fail over to this standby.",
            false => "Check the voters. If they are permanently lost, see \"Fail over\" in docs/standby.md.",
        };
        // If no voter responded, the standby's lag may be the only sign of an outage, so it is a problem and not just a
        // warning.
        findings.push(match cluster.members.is_empty() {
            true => Finding::problem(text, remedy),
            false => Finding::warning(text, remedy),
        });
    }
    Some(())
}

/// Checks whether the standby's hash differs from the voters' hash. Returns `None` if a hash is missing, or if the
/// voters disagree, which the `data` check reports.
fn hash_differs(standby: &Server, cluster: &ClusterState) -> Option<bool> {
    let mut voters = cluster.hashes.as_ref()?.as_ref().ok()?.values();
    let first = voters.next()?;
    voters.all(|hash| hash == first).then_some(standby.standby_hash? != *first)
}
