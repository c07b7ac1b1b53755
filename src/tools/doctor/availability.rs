//! The availability checks: `unreachable`, `quorum`, `lag` and `network`.
//!
//! One outage has many symptoms: a member without a leader also lags, lacks peer connections, and cannot complete a
//! login. To report each cause once, a check skips a member if another check is closer to the cause.

use std::collections::BTreeSet;

use super::cluster_checks::split;
use super::cluster_state::{ClusterState, Server, name_of};
use super::report::{Finding, Report, joined};
use super::sample::Failure;
use crate::client_error::ClientError;
use crate::wire::etcdserverpb as pb;

const CHECK_PEERS: &str = "check the network between members and their peer certificates";
const CHECK_MEMBER: &str = "Check its disk, CPU and connection to the leader.";
const RECOVERY: &str = "docs/quorum-loss.md";

/// Adds the availability findings that concern the member list or several members.
pub(super) fn check_cluster(cluster: &ClusterState, report: &mut Report) {
    let ClusterState { servers, members, .. } = cluster;
    if members.is_empty() && servers.iter().any(|server| server.state().is_some()) {
        let text = "No endpoint returned the member list, so other members may exist.";
        report.add("unreachable", Finding::skipped(text, "List all members in --endpoints."), None);
    }
    for member in members.values().filter(|member| cluster.server_of(member.id).is_none()) {
        if let Some((check, finding)) = missing_member_finding(member, cluster) {
            report.add(check, finding, Some(name_of(member)));
        }
    }
    // The sides of a split brain are not connected, and their voters cannot be counted together, so the remaining
    // checks would mislead.
    if split(cluster).is_some() {
        return;
    }
    if cluster.voters().count() == 2 && cluster.serving_voters() == 2 {
        let text = "The cluster has two voters, so it loses quorum if either one fails.";
        report.add("quorum", Finding::warning(text, "Add a third voter: see docs/cluster.md."), None);
    }
    if let Some(finding) = learner_limit_finding(cluster) {
        report.add("quorum", finding, None);
    }
    check_peer_links(cluster, report);
}

pub(super) fn unreachable(
    server: &Server,
    cluster: &ClusterState,
    findings: &mut Vec<Finding>,
) -> Option<()> {
    let (text, remedy) = match &server.last.state {
        Ok(_) => return Some(()),
        Err(Failure::NotAllowed(_)) => return server.metrics().map(drop),
        Err(Failure::Call(cause))
            if server.is_standby() && cause == ClientError::NotSupportedForLearner.text() =>
        {
            findings
                .push(Finding::skipped("A standby does not accept logins.", "Add a voter to --endpoints."));
            return Some(());
        }
        Err(_) if waits_for_leader(server, cluster) || is_out_of_reach(server, cluster) => {
            return None;
        }
        Err(Failure::Connection(cause)) => {
            let has_cause = |other: &&Server| {
                matches!(&other.last.state, Err(Failure::Connection(same)) if same == cause)
                    && !is_out_of_reach(other, cluster)
            };
            let urls = joined(cluster.servers.iter().filter(has_cause).map(|other| &other.url));
            (format!("{urls}: {cause}."), connection_remedy(cause).to_owned())
        }
        Err(Failure::Silent) => (
            "The member accepts connections, but the request timed out. Either it is hung, or it runs etcd, \
             which starts serving clients only after it has reached a quorum."
                .to_owned(),
            timeout_remedy(server, cluster),
        ),
        Err(Failure::NotServing(reason)) if cluster.has_quorum() => {
            (format!("The member {reason}"), "See docs/troubleshooting.md.".to_owned())
        }
        Err(Failure::NotServing(reason)) => (
            format!("The member {reason}"),
            format!("See docs/troubleshooting.md. If a majority is permanently lost, see {RECOVERY}."),
        ),
        Err(Failure::Login(cause)) => {
            (format!("Cannot log in: {cause}."), "Check --user and the password.".to_owned())
        }
        Err(Failure::Call(cause)) => (
            format!("The member accepts connections, but the status request failed: {cause}."),
            match cluster.has_quorum() {
                true => format!("Review its logs, and {CHECK_PEERS}."),
                false => format!("Authentication requires a voter with quorum. {}", quorum_remedy()),
            },
        ),
    };
    findings.push(Finding::problem(text, remedy));
    Some(())
}

/// Returns the remedy for a connection error. After a TLS error, the server is evidently running, so the remedy must
/// not be to start it.
fn connection_remedy(cause: &str) -> &'static str {
    if cause.ends_with("has expired") {
        "Renew the certificate."
    } else if cause.contains("not valid for name") {
        "Add that name to its certificate, or use a name from the certificate in --endpoints: see \
         docs/tls.md."
    } else if cause.contains("certificate") || cause.contains("does not speak TLS") {
        "Compare its TLS flags and certificates with those of this command: see docs/tls.md."
    } else {
        "Start it, or check its logs. If this host reaches it at another address, use that in --endpoints."
    }
}

fn timeout_remedy(server: &Server, cluster: &ClusterState) -> String {
    let steps = match cluster.has_quorum() {
        true => format!("Other members are serving, so review its logs and {CHECK_PEERS}."),
        false => quorum_remedy(),
    };
    match server.last.metrics {
        Some(_) => steps,
        None => {
            format!("{steps} For more detail, pass its --listen-metrics-urls in --metrics-urls.")
        }
    }
}

fn quorum_remedy() -> String {
    format!(
        "Start the members that are down, keeping their data. If they are running, {CHECK_PEERS}. If they \
         are permanently lost, see {RECOVERY}."
    )
}

/// Checks whether a member returned no status only because it has no leader.
///
/// Without a member list, metrics cannot be matched to an endpoint that timed out, so any server without a leader
/// counts.
fn waits_for_leader(server: &Server, cluster: &ClusterState) -> bool {
    match server.last.state {
        Err(Failure::Silent) if cluster.members.is_empty() => {
            cluster.servers.iter().any(Server::lacks_leader)
        }
        Err(Failure::Silent | Failure::Call(_)) => server.lacks_leader(),
        _ => false,
    }
}

/// Checks whether the server seems to be running, but is unreachable from this host, for example behind a tunnel.
///
/// The evidence is that a linearizable read succeeded although the doctor reached fewer voters than a quorum, and that
/// no serving voter reports a missing connection to this server.
pub(super) fn is_out_of_reach(server: &Server, cluster: &ClusterState) -> bool {
    let is_down = |server: &Server| matches!(server.last.state, Err(Failure::Connection(_)));
    let is_reached = |voter: &&pb::Member| cluster.server_of(voter.id).is_some_and(|server| !is_down(server));
    let is_linked = |member: &pb::Member| cluster.serving().all(|other| !lacks_link(other, member.id));
    is_down(server)
        && !server.is_endpoint
        // An expired certificate locks out all clients, not only those on this host.
        && !matches!(&server.last.state, Err(Failure::Connection(cause)) if cause.contains("has expired"))
        && cluster.has_quorum()
        && cluster.voters().filter(is_reached).count() < cluster.quorum()
        && server.member.as_ref().is_some_and(is_linked)
}

pub(super) fn quorum(server: &Server, cluster: &ClusterState, findings: &mut Vec<Finding>) -> Option<()> {
    let mut text = match server.state().map(|state| (&state.status, &state.read)) {
        Some((_, Ok(()))) => return Some(()),
        _ if server.is_standby() => return Some(()),
        _ if matches!(server.last.state, Err(Failure::NotServing(_))) => return None,
        _ if server.lacks_leader() || waits_for_leader(server, cluster) => {
            "The member has no leader.".to_owned()
        }
        Some((status, _)) if status.is_learner || catch_up_index(server, cluster).is_some() => {
            return Some(());
        }
        Some((_, Err(cause))) => format!("A linearizable read failed: {cause}."),
        None => return None,
    };
    let unstarted: Vec<_> = cluster.voters().filter(|voter| voter.client_ur_ls.is_empty()).collect();
    let remedy = if cluster.has_quorum() {
        format!("Other members are serving, so {CHECK_PEERS}.")
    } else if unstarted.is_empty() {
        quorum_remedy()
    } else {
        let urls = joined(unstarted.iter().flat_map(|voter| &voter.peer_ur_ls));
        text += &format!(" The voter at {urls} has never started, but counts towards quorum.");
        format!(
            "Start that voter and any member that is down. If it was added by mistake, see {RECOVERY}, \
             because removing a member also requires quorum."
        )
    };
    if let Some(reason) = &server.last.not_ready {
        text += &format!(" The member {reason}");
    }
    findings.push(Finding::problem(text, remedy));
    Some(())
}

pub(super) fn lag(server: &Server, cluster: &ClusterState, findings: &mut Vec<Finding>) -> Option<()> {
    let status = &server.state()?.status;
    for cause in status.errors.iter().filter_map(|error| error.strip_prefix("decklog: ")) {
        findings.push(Finding::problem(format!("The member reports that {cause}."), CHECK_MEMBER));
    }
    if let Some(target) =
        catch_up_index(server, cluster).filter(|_| findings.is_empty() && server.standby_health().is_none())
    {
        let text = format!(
            "The applied index is {}, but another member was already at {target} when this run started.",
            status.raft_applied_index
        );
        // A lagging voter is worse than a lagging learner, because its clients' reads fail.
        findings.push(if status.is_learner {
            Finding::warning(text, CHECK_MEMBER)
        } else {
            Finding::problem(text, CHECK_MEMBER)
        });
    }
    Some(())
}

/// Returns the raft index that a member should have applied by now, or `None` unless the member lags although it has a
/// leader. The index is the highest that any member had applied in the first sample.
fn catch_up_index(server: &Server, cluster: &ClusterState) -> Option<u64> {
    // A linearizable read proves that the member has caught up.
    let state = server.state().filter(|state| state.read.is_err() && !server.lacks_leader())?;
    let earlier = cluster.servers.iter().filter_map(|other| other.first.state.as_ref().ok());
    let same_cluster = earlier.filter(|other| other.header().cluster_id == state.header().cluster_id);
    let target = same_cluster.map(|other| other.status.raft_applied_index).max()?;
    (state.status.raft_applied_index < target && (state.status.is_learner || cluster.has_quorum()))
        .then_some(target)
}

/// Returns the check name and the finding for a listed member that was not found at any URL.
fn missing_member_finding(member: &pb::Member, cluster: &ClusterState) -> Option<(&'static str, Finding)> {
    if member.is_standby() {
        let finding =
            match cluster.has_quorum() && cluster.serving().all(|server| lacks_link(server, member.id)) {
                true => Finding::warning(
                    "No voter is connected to the standby.",
                    format!("Start it, or {CHECK_PEERS}."),
                ),
                false => Finding::skipped(
                    "A standby does not advertise a client URL.",
                    "Add its address to --endpoints.",
                ),
            };
        return Some(("standby", finding));
    }
    if !member.client_ur_ls.is_empty() {
        let text = format!(
            "The member was not checked because it was not found at {}.",
            joined(&member.client_ur_ls)
        );
        return Some(("unreachable", Finding::skipped(text, "Add its address to --endpoints.")));
    }
    // Without quorum, do not report a member that has never started, because the suggested `member remove` would fail.
    // The surviving members' `quorum` finding already mentions such a voter.
    let mut voters =
        cluster.servers.iter().filter_map(Server::state).filter(|state| !state.status.is_learner);
    if voters.all(|state| state.read.is_err()) {
        return None;
    }
    let remedy =
        format!("Start it. If it was added by mistake, run `etcdctl member remove {:x}`.", member.id);
    Some(match member.is_learner {
        true => ("lag", Finding::warning("This learner has never started.", remedy)),
        false => {
            ("quorum", Finding::problem("This voter has never started, but counts towards quorum.", remedy))
        }
    })
}

/// Returns a warning if the cluster has reached `--max-learners`, because a voter that loses its data must rejoin as a
/// learner.
///
/// There is no warning below three voters, where such a loss breaks quorum anyway. A learner that is down or lags is
/// not counted, because it has its own finding.
fn learner_limit_finding(cluster: &ClusterState) -> Option<Finding> {
    // Any voter may become the leader and enforce its own limit, so the lowest limit counts. etcd and older Decklog
    // releases do not report a limit.
    let limits: Option<Vec<_>> =
        cluster.serving().map(|voter| voter.metric("decklog_max_learners")).collect();
    let limit = limits?.into_iter().reduce(f64::min)?;
    let is_in_sync = |server: &Server| {
        server.state().is_some() && !server.lacks_leader() && catch_up_index(server, cluster).is_none()
    };
    let counts_towards_limit = |member: &&pb::Member| {
        member.is_learner && !member.is_standby() && cluster.server_of(member.id).is_some_and(is_in_sync)
    };
    let learners: Vec<_> = cluster.members.values().filter(counts_towards_limit).collect();
    let text = format!(
        "The cluster has as many learners as --max-learners allows: {}. A voter that loses its data cannot \
         rejoin.",
        joined(learners.iter().map(|learner| name_of(learner)))
    );
    let remedy = format!(
        "Run `etcdctl member promote {:x}`. To keep it as a learner, raise --max-learners on all members.",
        learners.first()?.id
    );
    (cluster.voters().count() >= 3 && learners.len() as f64 >= limit).then(|| Finding::warning(text, remedy))
}

/// Warns about serving voters that are not connected to each other. Such followers serve normally, but may be unable to
/// elect a new leader when the current one fails.
fn check_peer_links(cluster: &ClusterState, report: &mut Report) {
    let serving = || cluster.serving().filter_map(|server| Some((server, server.member.as_ref()?)));
    let mut pairs = BTreeSet::new();
    for ((server, one), (_, other)) in serving().flat_map(|one| serving().map(move |other| (one, other))) {
        if one.id != other.id && lacks_link(server, other.id) {
            let [one, other] = [one, other].map(|member| (name_of(member), joined(&member.peer_ur_ls)));
            pairs.insert(if one < other { [one, other] } else { [other, one] });
        }
    }
    let links = joined(pairs.iter().map(|[one, other]| format!("{} and {}", one.0, other.0)));
    let members: BTreeSet<_> = pairs.iter().flatten().collect();
    let urls = joined(members.iter().map(|(_, urls)| urls));
    let text =
        format!("There is no connection between {links}. If the leader fails, the cluster may lose quorum.");
    let remedy = format!("Check the firewall rules and peer certificates for {urls}.");
    for (name, _) in members {
        report.add("network", Finding::warning(&text, &remedy), Some(name.clone()));
    }
}

/// Checks whether both samples of its metrics show that `server` has no peer connection to the member with this ID.
fn lacks_link(server: &Server, member: u64) -> bool {
    let id = format!("{member:x}");
    [&server.first, &server.last].iter().all(|sample| {
        let links = || sample.metrics.iter().flat_map(|metrics| metrics.series("etcd_network_active_peers"));
        links().next().is_some() && !links().any(|link| link.label("Remote") == Some(&id) && link.value > 0.0)
    })
}
