//! Discovers the members of a cluster, and samples each of them twice.
//!
//! Round one samples the URLs from the command line. Round two samples the other members that those servers list. After
//! a pause (`--interval`), round three samples all servers again. Each round queries its servers concurrently, so any
//! number of hung members cost only one timeout per round.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::time::{Duration, SystemTime};

use futures_util::future::join_all;
use tokio::time::{sleep, timeout};
use tonic::Code;

use super::cluster_state::{ClusterState, Server, StaleRead, is_exposed};
use super::sample::{Failure, MemberState, Probe, Sample, read};
use super::{Arguments, Error, space};
use crate::net::client::{
    ChannelOptions, DataHash, EtcdClient, MemberClients, TrustPolicy, UrlScope, comparable_hashes, printable,
    standby_hash,
};
use crate::tools::terminal;
use crate::tools::usage::du_by_snapshot;
use crate::wire::etcdserverpb as pb;
use crate::wire::etcdserverpb::kv_client::KvClient;
use crate::wire::usage::SpaceRequest;

/// The most advertised client URLs that are sampled. Members whose URLs exceed this limit are reported as skipped.
const MAX_ADVERTISED_URLS: usize = 64;
/// Timeout for the tests for stale reads and anonymous access, which run during the pause between the two samples of
/// each server.
const PAUSE_READ_TIMEOUT: Duration = Duration::from_secs(5);
const USAGE_TIMEOUT: Duration = Duration::from_secs(3);
/// How many rounds of linearizable reads look for a stale read. Two consecutive rounds without a burst of writes
/// between them are enough to find one.
const READ_ROUNDS: usize = 20;

/// The address and client for sampling a server, with the first sample of its status and metrics.
type SampledProbe = (Probe, Sample);

pub(super) async fn collect_state(arguments: &Arguments) -> Result<ClusterState, Error> {
    let access = &arguments.connection.access;
    if access
        .endpoints
        .iter()
        .chain(&arguments.metrics_urls)
        .any(|url| url.contains('@') && !url.starts_with("unix"))
    {
        return Err(Error::UserInUrl);
    }
    let client = arguments.connection.client(terminal::prompt_password).await?;
    let options = &client.settings().channel;
    let mut without_certificate = access.clone();
    (without_certificate.tls.cert, without_certificate.tls.key) = (None, None);
    let anonymous = without_certificate.channel()?;
    let _spinner = terminal::spinner("Examining the cluster".to_owned());

    let mut sampled = sample_endpoints(&client, &arguments.metrics_urls).await?;
    let member_clients =
        MemberClients::new(client.clone(), TrustPolicy::from_flags(arguments.cluster, &access.tls));
    sample_other_members(&member_clients, options, &mut sampled).await;
    let earlier = listed_members(sampled.iter().map(|(_, first)| first));
    let anonymous_access = join_all(sampled.iter().map(|poll| allows_anonymous(poll, &earlier, &anonymous)));
    let stale_read = timeout(PAUSE_READ_TIMEOUT, find_stale_read(&sampled));
    let (anonymous_access, stale_read, ()) =
        tokio::join!(anonymous_access, stale_read, sleep(arguments.interval));
    let last = join_all(sampled.iter().map(|(probe, _)| probe.sample(options))).await;

    let hashes = if arguments.hash { Some(hashes(&sampled, &last).await) } else { None };
    let members = Some(listed_members(last.iter())).filter(|members| !members.is_empty()).unwrap_or(earlier);
    let endpoints = client.endpoints();
    let servers =
        sampled.iter().zip(last).zip(anonymous_access).map(|(((probe, first), last), allows_anonymous)| {
            let is_here = |url: &String| options.target(url).is_ok_and(|target| target == probe.target);
            let member = match last.member_id() {
                Some(id) => members.get(&id),
                None => members.values().find(|member| member.client_ur_ls.iter().any(is_here)),
            };
            // Choose the URL for the `snapshot save` command that a finding may suggest. A URL that returned no status
            // may serve only metrics, so use the first endpoint in that case.
            let source = if last.state.is_ok() { &probe.url } else { &endpoints[0] };
            Server {
                url: probe.url.clone(),
                is_endpoint: endpoints.contains(&probe.url),
                member: member.cloned(),
                first: first.clone(),
                last,
                allows_anonymous,
                usage: None,
                standby_hash: None,
                du_by_snapshot: du_by_snapshot(access, source, &[]),
            }
        });
    let mut servers = merge_duplicates(servers.collect(), &arguments.metrics_urls);
    fetch_usage(&mut servers, &sampled).await;
    if let Some(hashes) = &hashes {
        let voter = hashes.iter().flat_map(BTreeMap::values).next().copied();
        for server in servers.iter_mut().filter(|server| server.is_standby() && server.state().is_some()) {
            let Some(client) = client_at(&server.url, &sampled) else { continue };
            server.standby_hash = standby_hash(client, voter).await;
        }
    }
    let client_certificate_expiry = options.tls().local_expiries().first().map(|(_, expiry)| expiry.time);
    let stale_read = stale_read.ok().flatten();
    Ok(ClusterState {
        servers,
        members,
        hashes,
        stale_read,
        client_certificate_expiry,
        now: SystemTime::now(),
    })
}

async fn sample_endpoints(client: &EtcdClient, metrics_urls: &[String]) -> Result<Vec<SampledProbe>, Error> {
    let (options, mut probes) = (&client.settings().channel, Vec::new());
    for url in client.endpoints() {
        probes.push(Probe { target: options.target(&url)?, client: Ok(client.for_endpoint(&url)?), url });
    }
    for url in metrics_urls {
        let client = Err("This URL in --metrics-urls does not match any member that responded".to_owned());
        probes.push(Probe { target: options.target(url)?, client, url: url.clone() });
    }
    let sampled = poll(probes, options).await;
    let causes = sampled.iter().map(|(probe, sample)| match &sample.state {
        Err(Failure::Connection(cause)) if sample.metrics.is_none() => {
            Some(printable(&format!("{}: {cause}", probe.url)))
        }
        _ => None,
    });
    match causes.collect::<Option<Vec<_>>>() {
        Some(causes) => Err(Error::NoResponse(causes.join("; "))),
        None => Ok(sampled),
    }
}

/// Samples the listed members that have not responded yet, and adds them to `sampled`. A learner rejects logins, so
/// this round reuses the token from an endpoint that responded, and also retries the endpoints whose own login failed.
async fn sample_other_members(
    member_clients: &MemberClients,
    options: &ChannelOptions,
    sampled: &mut Vec<SampledProbe>,
) {
    let responded =
        || sampled.iter().filter_map(|(probe, first)| Some((probe, first.state.as_ref().ok()?.header())));
    let Some(logged_in) = responded().find_map(|(probe, _)| probe.client.as_ref().ok()) else { return };
    member_clients.adopt_login(logged_in);
    let known: Vec<_> = responded().map(|(_, header)| header).collect();
    let members: Vec<_> = listed_members(sampled.iter().map(|(_, first)| first)).into_values().collect();
    let missing = members.iter().filter(|member| known.iter().all(|header| header.member_id != member.id));
    let advertised =
        missing.flat_map(|member| member_clients.usable_urls(member, &members)).take(MAX_ADVERTISED_URLS);
    let has_failed =
        |(_, first): &mut SampledProbe| matches!(first.state, Err(Failure::Call(_) | Failure::Login(_)));
    let failed: Vec<_> = sampled.extract_if(.., has_failed).map(|(probe, _)| probe.url).collect();
    let mut probes = Vec::new();
    for url in failed.iter().chain(advertised) {
        let mut earlier = sampled.iter().map(|(probe, _)| probe).chain(&probes);
        if let Ok(target) = options.target(url)
            && earlier.all(|probe| probe.target != target || probe.client.is_err())
        {
            probes.push(Probe { target, client: member_clients.client_for(url), url: url.clone() });
        }
    }
    // Through a tunnel, a member's advertised `localhost` URL leads to the user's machine, where an unrelated cluster
    // may run.
    let is_unrelated = |(probe, first): &SampledProbe| {
        let is_foreign =
            |state: &MemberState| known.iter().all(|header| header.cluster_id != state.header().cluster_id);
        UrlScope::of(&probe.url) != UrlScope::Network
            && !failed.contains(&probe.url)
            && first.state.as_ref().is_ok_and(is_foreign)
    };
    sampled.extend(poll(probes, options).await.into_iter().filter(|poll| !is_unrelated(poll)));
}

/// Looks for a linearizable read that returns a lower revision than some member returned earlier.
///
/// Each round of reads starts after the previous one has finished, so a healthy cluster never returns such a revision.
/// The two samples are too far apart for this test, because the writes between them hide the revisions that a member
/// lacks.
async fn find_stale_read(sampled: &[SampledProbe]) -> Option<StaleRead> {
    // Skip etcd 3.4, which serves a linearizable `MemberList` without contacting the leader.
    let serving = sampled.iter().filter(|(_, first)| {
        first.state.as_ref().is_ok_and(|state| {
            state.read.is_ok()
                && (state.decklog_version.is_some() || !state.status.version.starts_with("3.4."))
        })
    });
    let revision = async |(probe, _): &SampledProbe| {
        let (_, status) = read(probe.client.as_ref().ok()?).await.ok()?;
        Some((probe.url.clone(), status.header?.revision))
    };
    let mut ahead = (String::new(), 0);
    for _ in 0..READ_ROUNDS {
        let mut revisions: Vec<_> =
            join_all(serving.clone().map(&revision)).await.into_iter().flatten().collect();
        revisions.sort_by_key(|(_, revision)| *revision);
        if revisions.first()?.1 < ahead.1 {
            return Some(StaleRead { ahead, behind: revisions.swap_remove(0) });
        }
        ahead = revisions.pop()?;
    }
    None
}

/// Fetches the live and history bytes of the fullest member, if it runs Decklog. The request scans the whole index, so
/// it goes to only one member, and only if that member is near its quota.
async fn fetch_usage(servers: &mut [Server], sampled: &[SampledProbe]) -> Option<()> {
    let url =
        space::fullest(servers).filter(|server| server.state().is_some() && !server.is_etcd())?.url.clone();
    let space = client_at(&url, sampled)?
        .with_timeout(Some(USAGE_TIMEOUT))
        .call(SpaceRequest { limit: 1, ..Default::default() })
        .await
        .ok()?;
    servers.iter_mut().find(|server| server.url == url)?.usage = space.total;
    Some(())
}

fn client_at<'a>(url: &str, sampled: &'a [SampledProbe]) -> Option<&'a EtcdClient> {
    sampled.iter().filter(|(probe, _)| probe.url == url).find_map(|(probe, _)| probe.client.as_ref().ok())
}

async fn poll(probes: Vec<Probe>, options: &ChannelOptions) -> Vec<SampledProbe> {
    let samples = join_all(probes.iter().map(|probe| probe.sample(options))).await;
    probes.into_iter().zip(samples).collect()
}

/// Returns the union of the member lists in the samples, by member ID. A partitioned member may have an outdated list,
/// so lists from members that do not serve are used only if no member serves.
fn listed_members<'a>(samples: impl Iterator<Item = &'a Sample>) -> BTreeMap<u64, pb::Member> {
    let states = samples.filter_map(|sample| sample.state.as_ref().ok());
    let (serving, others): (Vec<_>, Vec<_>) = states.partition(|state| state.read.is_ok());
    let states = if serving.is_empty() { others } else { serving };
    states.iter().flat_map(|state| &state.members).map(|member| (member.id, member.clone())).collect()
}

/// Merges servers that are different URLs of one member. Every endpoint, and every server that returned its status, is
/// kept. Any other URL of the same member contributes only its metrics, and the reason why the member is not serving.
fn merge_duplicates(servers: Vec<Server>, metrics_urls: &[String]) -> Vec<Server> {
    let (mut kept, mut others): (Vec<_>, Vec<_>) =
        servers.into_iter().partition(|server| server.state().is_some() || server.is_endpoint);
    others.sort_by_key(|other| (metrics_urls.contains(&other.url), other.metrics().is_none()));
    let id = |server: &Server| server.last.member_id().or(server.member.as_ref().map(|member| member.id));
    for other in others {
        match kept.iter_mut().find(|server| id(server).is_some() && id(server) == id(&other)) {
            Some(same) => {
                if let (Err(_), Err(Failure::NotServing(_))) = (&same.last.state, &other.last.state) {
                    same.last.state = other.last.state;
                }
                same.last.not_ready = same.last.not_ready.take().or(other.last.not_ready);
                same.first.metrics = same.first.metrics.take().or(other.first.metrics);
                same.last.metrics = same.last.metrics.take().or(other.last.metrics);
            }
            None if other.member.is_some() || metrics_urls.contains(&other.url) => kept.push(other),
            // The URL matches no listed member, so its member was removed during the run.
            None => {}
        }
    }
    kept
}

/// Checks whether other hosts can read from the member without a certificate or login, by trying to count one key. A
/// member with only local URLs is not queried. Returns `None` if the result is inconclusive.
async fn allows_anonymous(
    (probe, first): &SampledProbe,
    members: &BTreeMap<u64, pb::Member>,
    anonymous: &ChannelOptions,
) -> Option<bool> {
    let member = members.get(&first.state.as_ref().ok()?.header().member_id)?;
    if !member.client_ur_ls.iter().chain([&probe.url]).any(|url| is_exposed(url)) {
        return Some(false);
    }
    let request =
        pb::RangeRequest { key: "health".into(), serializable: true, count_only: true, ..Default::default() };
    let read = async {
        let channel = match anonymous.connect(&probe.target).await {
            Ok(channel) => channel,
            Err(error) => {
                return (probe.target.is_secure() && error.kind() != ErrorKind::TimedOut).then_some(false);
            }
        };
        match KvClient::new(channel).range(request).await.map_err(|status| status.code()) {
            Ok(_) => Some(true),
            Err(Code::InvalidArgument | Code::PermissionDenied | Code::Unauthenticated) => Some(false),
            Err(_) => None,
        }
    };
    timeout(PAUSE_READ_TIMEOUT, read).await.ok()?
}

async fn hashes(sampled: &[SampledProbe], last: &[Sample]) -> Result<BTreeMap<String, DataHash>, String> {
    let serving = sampled
        .iter()
        .zip(last)
        .filter(|(_, last)| last.state.as_ref().is_ok_and(|state| state.read.is_ok()));
    let (urls, clients): (Vec<_>, Vec<_>) =
        serving.filter_map(|((probe, _), _)| Some((probe.url.clone(), probe.client.as_ref().ok()?))).unzip();
    let hashes = comparable_hashes(&clients).await.map_err(|error| error.to_string())?;
    Ok(urls.into_iter().zip(hashes.ok_or("the voters did not hash the same revision")?).collect())
}
