//! Determines a member's identity at its first startup without `--initial-cluster-state=auto`, as in etcd. The identity
//! comes from the configuration, or from the members of the cluster that it joins. Only `--rejoin` modifies the
//! cluster: it requests membership changes that replace this member's old ID with a new one.

use std::collections::BTreeSet;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use super::{Error, new_cluster};
use crate::api::front::listener::ServiceListener;
use crate::api::front::startup_probes::StartupProbes;
use crate::base::ids::MemberId;
use crate::cluster::peers::{self, KnownCluster};
use crate::cluster::start::{FixedClusterState, Wait};
use crate::config::{self, Config, InitialMember, MemberConfig, Url};
use crate::net::Tls;
use crate::state::command::MemberChange;
use crate::storage::datadir::{self, Incarnation, MemberIdentity};
use crate::wire::etcdserverpb as pb;
use crate::wire::log::member_change::Kind as Change;

/// The timeout for each membership change that `--rejoin` requests. The other members may first need to elect a leader,
/// and to have been connected long enough for `--strict-reconfig-check`.
const REJOIN_TIMEOUT: Duration = Duration::from_secs(60);
/// How many times a joining member requests the member list. Each attempt waits at least 2 s for an unresponsive
/// member, so each member gets the 10 s in total that etcd allows.
const JOIN_ATTEMPTS: u32 = 5;
const RETRY_PAUSE: Duration = Duration::from_millis(250);

/// Returns the identity for a member whose data directory is empty.
///
/// # Errors
/// `Error::FirstStart` if the cluster does not know this member, or knows that it had data before. `Error::Removed` if
/// the cluster has removed it.
pub async fn new_identity(
    config: &Config,
    cluster_state: FixedClusterState,
    listeners: &[ServiceListener],
    tls: &Tls,
) -> Result<MemberIdentity, Error> {
    let MemberConfig { id, cluster_id, initial, .. } = &config.member;
    let other_urls = other_peer_urls(config);
    match cluster_state {
        FixedClusterState::Rejoin => return rejoin(config, &other_urls, tls).await,
        FixedClusterState::Existing => return join(config, &fetch_cluster(&other_urls, tls).await?),
        FixedClusterState::New => new_cluster::check_no_data_expected(config, tls).await?,
    }
    // If no peer responds, the peers have most likely not started yet. Should this member have lost its data, a peer
    // that has met it before rejects it later.
    if let Some(known) = find_running_cluster(&other_urls, listeners, tls).await? {
        check_new(config, &known)?;
    }
    Ok(MemberIdentity {
        member: *id,
        cluster: *cluster_id,
        members: initial.clone(),
        joins: false,
        has_log: false,
        incarnation: new_incarnation(),
    })
}

/// Returns the cluster that one of the other initial members already runs. Meanwhile, tells peers with the same question
/// that this member has no data. Once the result is known, their calls wait in the listen backlog for the full server.
async fn find_running_cluster(
    other_urls: &[String],
    listeners: &[ServiceListener],
    tls: &Tls,
) -> Result<Option<KnownCluster>, Error> {
    if other_urls.is_empty() {
        return Ok(None);
    }
    let _responder = StartupProbes::before_bootstrap(listeners)?;
    let known = peers::ask_members_before_bootstrap(other_urls, tls).await;
    Ok(known.inspect_err(|error| tracing::debug!(%error, "no other member runs a cluster")).ok())
}

/// Returns whether another initial member already runs the cluster that this configuration would bootstrap.
pub(super) async fn peers_run_cluster(config: &Config, tls: &Tls) -> bool {
    let known = fetch_cluster(&other_peer_urls(config), tls).await;
    known.is_ok_and(|known| known.id == config.member.cluster_id)
}

/// Returns the peer URLs of the other members in `--initial-cluster`.
fn other_peer_urls(config: &Config) -> Vec<String> {
    let others = config.member.initial.iter().filter(|member| member.id != config.member.id);
    others.flat_map(|member| member.peer_urls.clone()).collect()
}

/// Fetches the member list of the cluster to join. Retries, so that one late response from a busy host does not fail
/// the startup.
async fn fetch_cluster(other_urls: &[String], tls: &Tls) -> Result<KnownCluster, Error> {
    let mut attempt = 1;
    loop {
        match peers::ask_members(other_urls, tls).await {
            Err(error) if attempt < JOIN_ATTEMPTS && !other_urls.is_empty() => {
                tracing::info!(%error, attempt, "still waiting for the member list");
            }
            result => return result.map_err(|error| Error::FirstStart(error.to_string())),
        }
        attempt += 1;
        tokio::time::sleep(RETRY_PAUSE).await;
    }
}

/// Implements `--rejoin`: replaces the member that has this member's peer URLs. The old member is removed, because it
/// has lost the record of its votes, and a new learner is added. An earlier startup may have done so already. Fails if
/// no other member responds.
async fn rejoin(config: &Config, other_urls: &[String], tls: &Tls) -> Result<MemberIdentity, Error> {
    let mut known = fetch_cluster(other_urls, tls).await?;
    let local_urls = local_peer_urls(config);
    let old_member = find_local_member(&known, config).cloned();
    let old_member = old_member.as_ref();
    let is_added = |member: &pb::Member| member.is_learner && !has_started(&known, member);
    if !old_member.is_some_and(is_added) {
        old_member.map_or(Ok(()), |old_member| check_role(config, old_member))?;
        old_member.map_or(Ok(()), |old_member| check_peers_have_quorum(&known, old_member))?;
        // Check the data directory before removing the old member. If this member could not start afterwards, the
        // cluster would have lost a voter for nothing.
        datadir::prepare_first_start(config)?;
        if let Some(old_member) = old_member {
            tracing::warn!(member = %format!("{:x}", old_member.id), "this member's data is lost; removing its old ID");
            let listed = old_member.peer_ur_ls.iter().map(String::as_str).collect();
            change((other_urls, tls), &listed, Change::Remove(old_member.id)).await?;
        }
        let peer_ur_ls: Vec<String> = local_urls.iter().map(ToString::to_string).collect();
        let now = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_secs());
        let id = config::new_member_id(&peer_ur_ls, now).0;
        tracing::info!(member = %format!("{id:x}"), "rejoining as a learner");
        let learner = pb::Member { id, peer_ur_ls, is_learner: true, ..pb::Member::default() };
        known = change((other_urls, tls), &local_urls, Change::Add(learner)).await?;
    }
    join(config, &known)
}

/// Rejects `--standby` if the cluster lists this member as a voter. A standby (a permanent learner) must neither
/// replace a voter nor become one.
fn check_role(config: &Config, listed: &pb::Member) -> Result<(), Error> {
    if config.member.is_standby && !listed.is_learner {
        return Err(Error::FirstStart(Wait::StandbyIsVoter(listed.id).to_string()));
    }
    Ok(())
}

/// Rejects `--rejoin` for a voter in a two-voter cluster. Only a leader can change the membership, and the other voter
/// alone has no quorum.
fn check_peers_have_quorum(known: &KnownCluster, local: &pb::Member) -> Result<(), Error> {
    let voters = known.members.iter().filter(|member| !member.is_learner).count();
    if local.is_learner || voters != 2 {
        return Ok(());
    }
    let others: Vec<_> = known.members.iter().filter(|member| member.id != local.id).collect();
    let other = others.iter().find(|member| !member.is_learner).map_or("", |member| member.name.as_str());
    Err(Error::FirstStart(format!(
        "--rejoin needs a leader, but {other:?} cannot lead alone in a two-voter cluster. Start {other:?} \
         once with --force-new-cluster, then restart this member"
    )))
}

/// Requests a membership change until it has been applied, and returns the resulting cluster. The request goes to each
/// member that the peers at `other_urls` list, until the leader accepts it. A response can be lost, so each attempt
/// first checks whether the change has already been applied.
async fn change(
    (other_urls, tls): (&[String], &Tls),
    local_urls: &BTreeSet<&str>,
    change: Change,
) -> Result<KnownCluster, Error> {
    let change = MemberChange { kind: Some(change), ..MemberChange::default() };
    let deadline = Instant::now() + REJOIN_TIMEOUT;
    let mut logged = String::new();
    loop {
        let failed = match peers::ask_members(other_urls, tls).await {
            Ok(known) if is_applied(&known, &change) => return Ok(known),
            Ok(known) => peers::request_change((&known, local_urls), &change, tls).await.err(),
            Err(error) => Some(error),
        };
        if let Some(error) = failed.as_ref().map(ToString::to_string).filter(|error| *error != logged) {
            tracing::info!(%error, "still waiting for the membership change");
            logged = error;
        }
        if Instant::now() > deadline {
            let unknown =
                || "the membership change was accepted, but the other members do not show it yet".to_owned();
            return Err(Error::FirstStart(failed.map_or_else(unknown, |error| error.to_string())));
        }
        tokio::time::sleep(RETRY_PAUSE).await;
    }
}

/// Returns whether the member list in `known` already reflects `change`, which removes or adds a member.
fn is_applied(known: &KnownCluster, change: &MemberChange) -> bool {
    let is_listed = |id: u64| known.members.iter().any(|member| member.id == id);
    match &change.kind {
        Some(Change::Remove(id)) => !is_listed(*id),
        Some(Change::Add(member)) => is_listed(member.id),
        _ => false,
    }
}

/// Returns this member's peer URLs from `--initial-cluster`.
fn local_peer_urls(config: &Config) -> BTreeSet<&str> {
    let MemberConfig { id, initial, .. } = &config.member;
    let urls = initial.iter().filter(|member| member.id == *id).flat_map(|member| &member.peer_urls);
    urls.map(String::as_str).collect()
}

/// Finds this member in the cluster by its peer URLs, as etcd does: first by comparing their text, then their resolved
/// addresses. Several host names may share an address. An address match therefore counts only if it is unique, and
/// `--initial-cluster` does not list the matching member's URLs for another member.
fn find_local_member<'a>(known: &'a KnownCluster, config: &Config) -> Option<&'a pb::Member> {
    let urls = |member: &'a pb::Member| member.peer_ur_ls.iter().map(String::as_str).collect::<BTreeSet<_>>();
    let local_urls = local_peer_urls(config);
    if let Some(member) = known.members.iter().find(|member| urls(member) == local_urls) {
        return Some(member);
    }
    let listed = config.member.initial.iter().flat_map(|member| &member.peer_urls).map(String::as_str);
    let other_urls: BTreeSet<_> = listed.filter(|url| !local_urls.contains(url)).collect();
    let local_urls = resolved(&local_urls);
    let is_local = |member: &&'a pb::Member| {
        urls(member).is_disjoint(&other_urls) && resolved(&urls(member)) == local_urls
    };
    match known.members.iter().filter(is_local).collect::<Vec<_>>()[..] {
        [member] => Some(member),
        _ => None,
    }
}

/// Replaces the host name in each URL with its address. A URL that does not resolve is left unchanged.
fn resolved(urls: &BTreeSet<&str>) -> BTreeSet<String> {
    let resolve = |text: &str| {
        let url = Url::parse(text).ok()?;
        Some(format!("{}://{}", url.scheme(), url.address()?))
    };
    urls.iter().map(|url| resolve(url).unwrap_or_else(|| (*url).to_owned())).collect()
}

/// Returns whether `member` has run before: it has published its name, or the peer that sent `known` has met it.
fn has_started(known: &KnownCluster, member: &pb::Member) -> bool {
    !member.name.is_empty() || known.begun.contains(&MemberId(member.id))
}

fn join(config: &Config, known: &KnownCluster) -> Result<MemberIdentity, Error> {
    let Some(member) = find_local_member(known, config) else {
        let urls = local_peer_urls(config).into_iter().collect::<Vec<_>>().join(",");
        let listed_urls: Vec<_> = known.members.iter().map(|member| member.peer_ur_ls.join(",")).collect();
        return Err(Error::FirstStart(format!(
            "the cluster has no member with the peer URLs {urls}; its members have {}. Correct this member's URLs \
             in --initial-cluster, or add it first with etcdctl member add",
            listed_urls.join(" and ")
        )));
    };
    if has_started(known, member) {
        return Err(Error::FirstStart(already_bootstrapped(member.id)));
    }
    // With exactly two voters, allow `--standby` even for a member that is listed as a voter. A standby (meant to be a
    // permanent learner) that was mistakenly added as the second voter has cost the cluster its quorum, and only
    // starting it restores the quorum.
    if known.members.iter().filter(|member| !member.is_learner).count() != 2 {
        check_role(config, member)?;
    }
    let members = known.members.iter().map(to_initial_member).collect();
    let (member, cluster) = (MemberId(member.id), known.id);
    Ok(MemberIdentity {
        member,
        cluster,
        members,
        joins: true,
        has_log: false,
        incarnation: new_incarnation(),
    })
}

/// Converts a member to the form that the data directory stores.
pub fn to_initial_member(member: &pb::Member) -> InitialMember {
    InitialMember { id: MemberId(member.id), name: member.name.clone(), peer_urls: member.peer_ur_ls.clone() }
}

/// Returns a new incarnation, the random ID of one data directory. It is never 0, because 0 means that a directory has
/// none.
pub fn new_incarnation() -> Incarnation {
    Incarnation(rand::random_range(1..=u64::MAX))
}

/// Checks that the running peers allow this member to bootstrap. In particular, a member that has lost its data must
/// not return under its old ID, because it could vote twice in one term.
fn check_new(config: &Config, known: &KnownCluster) -> Result<(), Error> {
    let MemberConfig { id, cluster_id, .. } = &config.member;
    if known.id != *cluster_id {
        let is_added = find_local_member(known, config).is_some_and(|member| !has_started(known, member));
        let remedy =
            if is_added { "; to join them, start with --initial-cluster-state=existing" } else { "" };
        return Err(Error::FirstStart(format!(
            "the members of --initial-cluster belong to cluster {:x}, but this configuration is for cluster \
             {:x}{remedy}",
            known.id.0, cluster_id.0
        )));
    }
    if known.removed.contains(id) {
        return Err(Error::Removed(*id));
    }
    match known.members.iter().find(|member| member.id == id.0) {
        Some(member) if has_started(known, member) => Err(Error::FirstStart(already_bootstrapped(id.0))),
        _ => Ok(()),
    }
}

/// Returns the error message for a member that has run before, but has since lost its data.
pub fn already_bootstrapped(id: u64) -> String {
    format!(
        "member {id:x} has already been bootstrapped, but its data directory was empty. If the data is lost, \
         start the member with --rejoin and an empty directory; see docs/lost-member.md"
    )
}

#[cfg(test)]
mod tests;
