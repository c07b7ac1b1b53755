//! The checks that compare members with each other, or with the member list.

use std::collections::{BTreeMap, BTreeSet};

use super::cluster_state::{ClusterState, Server, StaleRead, name_of, unix_seconds};
use super::member_checks::expiry;
use super::report::{Finding, Report, joined};
use super::sample::{Failure, MemberState};
use super::{availability, space};

pub(super) const SPLIT_REMEDY: &str = "If these endpoints should belong to one cluster, pause its clients \
                                       and save a snapshot of each side. You must then choose which side to \
                                       keep: see docs/split-brain.md.";

pub(super) fn check(cluster: &ClusterState, report: &mut Report) {
    match split(cluster) {
        Some(finding) => report.add("split", finding, None),
        None => check_hashes(cluster, report),
    }
    availability::check_cluster(cluster, report);
    space::compare_quotas(cluster, report);
    check_avoid_leading(cluster, report);
    let names_by_version = names_by_version(cluster);
    if names_by_version.len() > 1 {
        let text = format!("The members run different versions: {}.", format_groups(&names_by_version));
        report.add("version", Finding::warning(text, "Complete the upgrade or migration."), None);
    }
    let client_expiry = cluster.client_certificate_expiry.map(unix_seconds);
    if let Some(finding) =
        client_expiry.and_then(|expires_at| expiry("Your certificate in --cert", expires_at, cluster))
    {
        report.add("certificate", finding, None);
    }
}

pub(super) fn summary(cluster: &ClusterState) -> String {
    let ClusterState { servers, members, .. } = cluster;
    if members.is_empty() {
        return "No endpoint returned the member list. To check all members, list them in --endpoints."
            .to_owned();
    }
    if split(cluster).is_some() {
        return "The endpoints do not form a single cluster.".to_owned();
    }
    let serving = || servers.iter().filter_map(Server::serving);
    let newest = serving().max_by_key(|state| state.status.raft_term);
    let leader = newest.and_then(|state| members.get(&state.status.leader));
    let (seen, voters, quorum) = (cluster.serving_voters(), cluster.voters().count(), cluster.quorum());
    // If some members could not be queried, a plain count of serving voters would suggest that a healthy cluster lacks
    // quorum.
    let count = match seen {
        1.. if seen < quorum => {
            format!(" The cluster has quorum, although only {seen} of {voters} voters could be queried.")
        }
        _ if servers.iter().any(|server| matches!(server.last.state, Err(Failure::NotAllowed(_)))) => {
            String::new()
        }
        _ => format!(" Voters seen serving: {seen} of {voters} (quorum is {quorum})."),
    };
    let size = members.values().filter(|member| !member.is_standby()).count();
    let leader_has_flag = leader.and_then(|leader| cluster.server_of(leader.id)).is_some_and(avoids_leading);
    let flag = if leader_has_flag { ", which has --avoid-leading" } else { "" };
    format!(
        "{size} {} running {}; {}{flag}.{count}",
        if size == 1 { "member" } else { "members" },
        joined(names_by_version(cluster).keys()),
        leader.map_or("no leader found".to_owned(), |leader| format!("the leader is {}", name_of(leader))),
    )
}

/// Returns the protections that the cluster does not use (compaction, continuous backup), each as its JSON name and a
/// sentence for the text report. They are not findings, because a new cluster has not compacted yet, and snapshots are
/// also a valid backup.
pub(super) fn unused_protections(cluster: &ClusterState) -> Vec<(&'static str, &'static str)> {
    let is_unused = |metric| {
        let values = cluster.servers.iter().filter_map(|server| server.metric(metric));
        values.reduce(f64::max).is_some_and(|most| most <= 0.0)
    };
    let all = [
        ("etcd_debugging_mvcc_compact_revision", ("compaction", "No compaction has run yet.")),
        ("decklog_backup_enabled", ("continuous backup", "The members write no continuous backup.")),
    ];
    all.into_iter().filter(|(metric, _)| is_unused(*metric)).map(|(_, words)| words).collect()
}

/// Returns a finding if the responses of two servers prove that they do not belong to one consistent cluster.
pub(super) fn split(cluster: &ClusterState) -> Option<Finding> {
    let servers = &cluster.servers;
    let mut pairs = servers.iter().flat_map(|one| servers.iter().map(move |other| (one, other)));
    let (evidence, one, other) =
        pairs.find_map(|(one, other)| Some((split_evidence(one, other, cluster)?, one, other)))?;
    let mut text = format!("{} and {} {evidence}.", one.url, other.url);
    let by_hash = names_by_hash(cluster);
    if by_hash.len() > 1 {
        text += &format!(" They report {}.", format_groups(&by_hash));
    }
    let share_raft_log = one.state().map(raft_view) == other.state().map(raft_view)
        && one.last.member_id() != other.last.member_id();
    let remedy = "If these endpoints should belong to one cluster, a member has missing or extra writes, \
                  possibly because it was restored from a different snapshot. Save a snapshot of each \
                  member, then replace the inconsistent one: see docs/lost-member.md.";
    Some(Finding::problem(text, if share_raft_log { remedy } else { SPLIT_REMEDY }))
}

/// Returns the evidence, as the end of a sentence, that two servers do not belong to one consistent cluster.
///
/// Clusters that were bootstrapped with the same flags have the same cluster ID. So this also looks for responses that
/// a single cluster cannot give, whatever writes, elections and membership changes happen during the run.
fn split_evidence(one: &Server, other: &Server, cluster: &ClusterState) -> Option<String> {
    let ids = [one.state()?, other.state()?].map(|state| state.header().cluster_id);
    if ids[0] != ids[1] {
        return Some(format!("belong to different clusters, {:x} and {:x}", ids[0], ids[1]));
    }
    // A standby (a permanent learner) whose data has diverged is not a split brain: the voters and their clients are
    // unaffected, and the `standby` check reports it.
    if one.standby_health().is_some_and(|health| health.has_diverged) {
        return None;
    }
    let (seen, read) = match &cluster.stale_read {
        Some(StaleRead { ahead, behind }) if (&ahead.0, &behind.0) == (&one.url, &other.url) => {
            (ahead.1, behind.1)
        }
        _ => (one.first.state.as_ref().ok()?.header().revision, other.serving()?.header().revision),
    };
    if read < seen {
        return Some(format!(
            "have different data: the first was at revision {seen}, but a later linearizable read from the \
             second returned revision {read}"
        ));
    }
    let stable_view = |server: &Server| {
        let first = server.first.state.as_ref().ok().filter(|state| state.read.is_ok())?;
        Some(raft_view(server.serving()?)).filter(|last| *last == raft_view(first))
    };
    (stable_view(one)? != stable_view(other)?)
        .then(|| "are both serving, but disagree on the leader, term or membership".to_owned())
}

fn avoids_leading(server: &Server) -> bool {
    server.metric("decklog_avoid_leading") > Some(0.0)
}

/// Warns if the leader has `--avoid-leading` although it could transfer leadership. The transfer requires a voter that
/// runs Decklog without the flag.
fn check_avoid_leading(cluster: &ClusterState, report: &mut Report) -> Option<()> {
    let is_leader =
        |server: &&Server| server.state().map(|state| state.status.leader) == server.last.member_id();
    let leader = cluster.serving().filter(is_leader).find(|server| avoids_leading(server))?;
    let other = cluster
        .serving()
        .find(|voter| voter.metrics().is_some() && !voter.is_etcd() && !avoids_leading(voter))?;
    let remedy = format!(
        "Leadership transfers automatically once another voter is healthy and in sync. To transfer it now, \
         run `etcdctl move-leader {:x}` with the leader among the endpoints.",
        other.last.member_id()?
    );
    let text = "The member is the leader despite --avoid-leading, so requests may be slower.";
    report.add("leader", Finding::warning(text, remedy), Some(leader.name()));
    Some(())
}

fn raft_view(state: &MemberState) -> (u64, u64, BTreeSet<u64>) {
    (state.status.leader, state.status.raft_term, state.members.iter().map(|member| member.id).collect())
}

fn check_hashes(cluster: &ClusterState, report: &mut Report) {
    let hashes = match &cluster.hashes {
        None => return,
        Some(Ok(hashes)) => hashes,
        Some(Err(cause)) => {
            let text = format!("The data was not compared: {cause}.");
            return report.add(
                "data",
                Finding::skipped(text, "Retry, as root if authentication is enabled."),
                None,
            );
        }
    };
    let is_voter = |server: &&Server| server.member.as_ref().is_some_and(|member| !member.is_learner);
    for server in cluster.servers.iter().filter(is_voter).filter(|server| !hashes.contains_key(&server.url)) {
        report.add("data", Finding::skipped("The member did not serve a read.", ""), Some(server.name()));
    }
    let by_hash = names_by_hash(cluster);
    if by_hash.len() > 1 {
        let text =
            format!("The voters have different data at the same revision: {}.", format_groups(&by_hash));
        let remedy = "Save a snapshot of each voter, then see \"Compare the data\" in docs/cluster.md.";
        report.add("data", Finding::problem(text, remedy), None);
    }
}

fn names_by_hash(cluster: &ClusterState) -> BTreeMap<String, BTreeSet<String>> {
    let hashes = cluster.hashes.as_ref().and_then(|hashes| hashes.as_ref().ok());
    names_by(cluster, |server| Some(format!("hash {}", hashes?.get(&server.url)?.value)))
}

/// Groups the member names by server and version, such as "etcd 3.5.21".
fn names_by_version(cluster: &ClusterState) -> BTreeMap<String, BTreeSet<String>> {
    names_by(cluster, |server| {
        let (name, version) = server.name_and_version()?;
        Some(format!("{name} {version}"))
    })
}

fn names_by(
    cluster: &ClusterState,
    key: impl Fn(&Server) -> Option<String>,
) -> BTreeMap<String, BTreeSet<String>> {
    let mut names: BTreeMap<_, BTreeSet<_>> = BTreeMap::new();
    for (key, name) in cluster.servers.iter().filter_map(|server| Some((key(server)?, server.name()))) {
        names.entry(key).or_default().insert(name);
    }
    names
}

fn format_groups(names: &BTreeMap<String, BTreeSet<String>>) -> String {
    joined(names.iter().map(|(key, names)| format!("{key} ({})", joined(names))))
}
