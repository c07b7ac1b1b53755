//! Finds the members of a cluster, and samples each of them twice.
//!
//! The first round asks the given URLs, and the second one the other members that those list. After a pause, the third
//! round asks all again. A round asks its servers at once, so members that hang cost one time limit together.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::time::{Duration, SystemTime};

use futures_util::future::join_all;
use tokio::time::{sleep, timeout};
use tonic::Code;

use super::examination::{Examination, Server, StaleRead, is_exposed};
use super::sample::{Failure, Probe, Sample, State, read};
use super::{Arguments, Error, space};
use crate::net::client::{
    ChannelOptions, DataHash, EtcdClient, MemberClients, Reach, Trusted, comparable_hashes, printable,
    standby_hash,
};
use crate::tools::terminal;
use crate::tools::usage::du_by_snapshot;
use crate::wire::etcdserverpb as pb;
use crate::wire::etcdserverpb::kv_client::KvClient;
use crate::wire::usage::SpaceRequest;

/// Members with further URLs are reported as skipped.
const MAX_ADVERTISED_URLS: usize = 64;
/// For the reads that run during the pause.
const PAUSE_WORK_LIMIT: Duration = Duration::from_secs(5);
const USAGE_LIMIT: Duration = Duration::from_secs(3);
/// One pair of rounds without a burst of writes between them is enough to show a difference.
const READ_ROUNDS: usize = 20;

/// A server with its first sample.
type Visit = (Probe, Sample);

pub(super) async fn examine(arguments: &Arguments) -> Result<Examination, Error> {
    let access = &arguments.connection.access;
    if access
        .endpoints
        .iter()
        .chain(&arguments.metrics_urls)
        .any(|url| url.contains('@') && !url.starts_with("unix"))
    {
        return Err(Error::UserInUrl);
    }
    let client = arguments.connection.client(terminal::ask_password).await?;
    let options = &client.settings().channel;
    let mut without_certificate = access.clone();
    (without_certificate.tls.cert, without_certificate.tls.key) = (None, None);
    let stranger = without_certificate.channel()?;
    let _spinner = terminal::spinner("Examining the cluster".to_owned());

    let mut visits = visit_given(&client, &arguments.metrics_urls).await?;
    let others = MemberClients::new(client.clone(), Trusted::of_flags(arguments.cluster, &access.tls));
    visit_others(&others, options, &mut visits).await;
    let earlier = listed(visits.iter().map(|(_, first)| first));
    let open = join_all(visits.iter().map(|visit| is_open(visit, &earlier, &stranger)));
    let stale_read = timeout(PAUSE_WORK_LIMIT, find_stale_read(&visits));
    let (open, stale_read, ()) = tokio::join!(open, stale_read, sleep(arguments.interval));
    let last = join_all(visits.iter().map(|(probe, _)| probe.sample(options))).await;

    let hashes = if arguments.hash { Some(hashes(&visits, &last).await) } else { None };
    let members = Some(listed(last.iter())).filter(|members| !members.is_empty()).unwrap_or(earlier);
    let endpoints = client.endpoints();
    let servers = visits.iter().zip(last).zip(open).map(|(((probe, first), last), is_open)| {
        let is_here = |url: &String| options.target(url).is_ok_and(|target| target == probe.target);
        let member = match last.member_id() {
            Some(id) => members.get(&id),
            None => members.values().find(|member| member.client_ur_ls.iter().any(is_here)),
        };
        // A server without a state may be a URL for metrics.
        let source = if last.state.is_ok() { &probe.url } else { &endpoints[0] };
        Server {
            url: probe.url.clone(),
            is_endpoint: endpoints.contains(&probe.url),
            member: member.cloned(),
            first: first.clone(),
            last,
            is_open,
            usage: None,
            standby_hash: None,
            du_by_snapshot: du_by_snapshot(access, source, &[]),
        }
    });
    let mut servers = without_repeats(servers.collect(), &arguments.metrics_urls);
    ask_for_usage(&mut servers, &visits).await;
    if let Some(hashes) = &hashes {
        let voter = hashes.iter().flat_map(BTreeMap::values).next().copied();
        for server in servers.iter_mut().filter(|server| server.is_standby() && server.state().is_some()) {
            let Some(client) = client_at(&server.url, &visits) else { continue };
            server.standby_hash = standby_hash(client, voter).await;
        }
    }
    let own_certificate_end = options.tls().own_ends().first().map(|(_, end)| end.time);
    let stale_read = stale_read.ok().flatten();
    Ok(Examination { servers, members, hashes, stale_read, own_certificate_end, now: SystemTime::now() })
}

async fn visit_given(client: &EtcdClient, metrics_urls: &[String]) -> Result<Vec<Visit>, Error> {
    let (options, mut probes) = (&client.settings().channel, Vec::new());
    for url in client.endpoints() {
        probes.push(Probe { target: options.target(&url)?, client: Ok(client.only(&url)?), url });
    }
    for url in metrics_urls {
        let client = Err("This URL in --metrics-urls does not match any member that responded".to_owned());
        probes.push(Probe { target: options.target(url)?, client, url: url.clone() });
    }
    let visits = visit(probes, options).await;
    let causes = visits.iter().map(|(probe, sample)| match &sample.state {
        Err(Failure::Connection(cause)) if sample.metrics.is_none() => {
            Some(printable(&format!("{}: {cause}", probe.url)))
        }
        _ => None,
    });
    match causes.collect::<Option<Vec<_>>>() {
        Some(causes) => Err(Error::NoAnswer(causes.join("; "))),
        None => Ok(visits),
    }
}

/// Adds the listed members that have not answered yet. A learner refuses logins, so this round uses the token of an
/// endpoint that has answered, and repeats the endpoints whose own login has failed.
async fn visit_others(others: &MemberClients, options: &ChannelOptions, visits: &mut Vec<Visit>) {
    let answered =
        || visits.iter().filter_map(|(probe, first)| Some((probe, first.state.as_ref().ok()?.header())));
    let Some(logged_in) = answered().find_map(|(probe, _)| probe.client.as_ref().ok()) else { return };
    others.adopt_login(logged_in);
    let known: Vec<_> = answered().map(|(_, header)| header).collect();
    let members: Vec<_> = listed(visits.iter().map(|(_, first)| first)).into_values().collect();
    let missing = members.iter().filter(|member| known.iter().all(|header| header.member_id != member.id));
    let advertised = missing.flat_map(|member| others.urls_of(member, &members)).take(MAX_ADVERTISED_URLS);
    let has_failed =
        |(_, first): &mut Visit| matches!(first.state, Err(Failure::Call(_) | Failure::Login(_)));
    let failed: Vec<_> = visits.extract_if(.., has_failed).map(|(probe, _)| probe.url).collect();
    let mut probes = Vec::new();
    for url in failed.iter().chain(advertised) {
        let mut earlier = visits.iter().map(|(probe, _)| probe).chain(&probes);
        if let Ok(target) = options.target(url)
            && earlier.all(|probe| probe.target != target || probe.client.is_err())
        {
            probes.push(Probe { target, client: others.at(url), url: url.clone() });
        }
    }
    // Through a tunnel, a member's `localhost` is the user's machine, where an unrelated cluster may run.
    let is_stranger = |(probe, first): &Visit| {
        let is_foreign =
            |state: &State| known.iter().all(|header| header.cluster_id != state.header().cluster_id);
        Reach::of(&probe.url) != Reach::Network
            && !failed.contains(&probe.url)
            && first.state.as_ref().is_ok_and(is_foreign)
    };
    visits.extend(visit(probes, options).await.into_iter().filter(|visit| !is_stranger(visit)));
}

/// Each round of reads begins when the one before has ended, so no member may answer with a lower revision than any has
/// shown. The two samples are too far apart for that: the writes between them hide what a member lacks.
async fn find_stale_read(visits: &[Visit]) -> Option<StaleRead> {
    // etcd 3.4 answers this kind of read without asking the leader.
    let serving = visits.iter().filter(|(_, first)| {
        first.state.as_ref().is_ok_and(|state| {
            state.read.is_ok()
                && (state.decklog_version.is_some() || !state.status.version.starts_with("3.4."))
        })
    });
    let revision = async |(probe, _): &Visit| {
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

/// This reads the whole index, so only one member is asked, and only if the answer decides a finding.
async fn ask_for_usage(servers: &mut [Server], visits: &[Visit]) -> Option<()> {
    let url =
        space::fullest(servers).filter(|server| server.state().is_some() && !server.is_etcd())?.url.clone();
    let space = client_at(&url, visits)?
        .with_limit(Some(USAGE_LIMIT))
        .call(SpaceRequest { limit: 1, ..Default::default() })
        .await
        .ok()?;
    servers.iter_mut().find(|server| server.url == url)?.usage = space.total;
    Some(())
}

fn client_at<'a>(url: &str, visits: &'a [Visit]) -> Option<&'a EtcdClient> {
    visits.iter().filter(|(probe, _)| probe.url == url).find_map(|(probe, _)| probe.client.as_ref().ok())
}

async fn visit(probes: Vec<Probe>, options: &ChannelOptions) -> Vec<Visit> {
    let samples = join_all(probes.iter().map(|probe| probe.sample(options))).await;
    probes.into_iter().zip(samples).collect()
}

/// A member that is cut off may have an old list, so its list counts only if nobody serves.
fn listed<'a>(samples: impl Iterator<Item = &'a Sample>) -> BTreeMap<u64, pb::Member> {
    let states = samples.filter_map(|sample| sample.state.as_ref().ok());
    let (serving, others): (Vec<_>, Vec<_>) = states.partition(|state| state.read.is_ok());
    let states = if serving.is_empty() { others } else { serving };
    states.iter().flat_map(|state| &state.members).map(|member| (member.id, member.clone())).collect()
}

/// Keeps all endpoints, and every server that has given its state. Any other URL of one of these members only
/// contributes its metrics, and the reason why the member does not serve.
fn without_repeats(servers: Vec<Server>, metrics_urls: &[String]) -> Vec<Server> {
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
            // The member was removed during the run.
            None => {}
        }
    }
    kept
}

/// Tries to count one key without a certificate and a login, unless the member is only on loopback.
async fn is_open(
    (probe, first): &Visit,
    members: &BTreeMap<u64, pb::Member>,
    stranger: &ChannelOptions,
) -> Option<bool> {
    let member = members.get(&first.state.as_ref().ok()?.header().member_id)?;
    if !member.client_ur_ls.iter().chain([&probe.url]).any(|url| is_exposed(url)) {
        return Some(false);
    }
    let request =
        pb::RangeRequest { key: "health".into(), serializable: true, count_only: true, ..Default::default() };
    let read = async {
        let channel = match stranger.connect(&probe.target).await {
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
    timeout(PAUSE_WORK_LIMIT, read).await.ok()?
}

async fn hashes(visits: &[Visit], last: &[Sample]) -> Result<BTreeMap<String, DataHash>, String> {
    let serving =
        visits.iter().zip(last).filter(|(_, last)| last.state.as_ref().is_ok_and(|state| state.read.is_ok()));
    let (urls, clients): (Vec<_>, Vec<_>) =
        serving.filter_map(|((probe, _), _)| Some((probe.url.clone(), probe.client.as_ref().ok()?))).unzip();
    let hashes = comparable_hashes(&clients).await.map_err(|error| error.to_string())?;
    Ok(urls.into_iter().zip(hashes.ok_or("the voters did not hash the same revision")?).collect())
}
