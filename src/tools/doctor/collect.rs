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

use super::examination::{Examination, Server, is_on_network};
use super::sample::{Failure, Probe, Sample};
use super::{Arguments, Error};
use crate::net::client::{ChannelOptions, EtcdClient, Trusted, comparable_hashes, printable};
use crate::tools::terminal;
use crate::wire::etcdserverpb as pb;
use crate::wire::etcdserverpb::kv_client::KvClient;

/// Members with further URLs are reported as skipped.
const MAX_ADVERTISED_URLS: usize = 64;
/// The read without credentials runs during the pause.
const OPEN_READ_LIMIT: Duration = Duration::from_secs(5);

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
    let trusted = Trusted::of_flags(arguments.cluster, &access.tls);
    visit_others(&client, trusted, &mut visits).await;
    let earlier = listed(visits.iter().map(|(_, first)| first));
    let open = join_all(visits.iter().map(|visit| is_open(visit, &earlier, &stranger)));
    let (open, ()) = tokio::join!(open, sleep(arguments.interval));
    let last = join_all(visits.iter().map(|(probe, _)| probe.sample(options))).await;

    let hashes = if arguments.hash { Some(hashes(&visits, &last).await) } else { None };
    let members = Some(listed(last.iter())).filter(|members| !members.is_empty()).unwrap_or(earlier);
    let servers = visits.into_iter().zip(last).zip(open).map(|(((probe, first), last), is_open)| {
        let is_here = |url: &String| options.target(url).is_ok_and(|target| target == probe.target);
        let member = match last.member_id() {
            Some(id) => members.get(&id),
            None => members.values().find(|member| member.client_ur_ls.iter().any(is_here)),
        };
        Server { member: member.cloned(), url: probe.url, first, last, is_open }
    });
    let servers = without_repeats(servers.collect(), &client.endpoints(), &arguments.metrics_urls);
    let own_certificate_end = options.tls().own_ends().first().map(|(_, end)| end.time);
    Ok(Examination { servers, members, hashes, own_certificate_end, now: SystemTime::now() })
}

async fn visit_given(client: &EtcdClient, metrics_urls: &[String]) -> Result<Vec<Visit>, Error> {
    let (options, mut probes) = (&client.settings().channel, Vec::new());
    for url in client.endpoints() {
        probes.push(Probe { target: options.target(&url)?, client: Ok(client.only(&url)?), url });
    }
    for url in metrics_urls {
        let client = Err("This URL of --metrics-urls belongs to no member that has answered".to_owned());
        probes.push(Probe { target: options.target(url)?, client, url: url.clone() });
    }
    let visits = visit(probes, options).await;
    let causes = visits.iter().map(|(_, sample)| match &sample.state {
        Err(Failure::Connection(cause)) if sample.metrics.is_none() => Some(printable(cause)),
        _ => None,
    });
    match causes.collect::<Option<Vec<_>>>() {
        Some(causes) => Err(Error::NoAnswer(causes.join("; "))),
        None => Ok(visits),
    }
}

/// Adds the listed members that have not answered yet. A learner refuses logins, so this round uses the token of an
/// endpoint that has answered, and repeats the endpoints whose own login has failed.
async fn visit_others(client: &EtcdClient, trusted: Trusted, visits: &mut Vec<Visit>) {
    let options = &client.settings().channel;
    let answered = || visits.iter().filter(|(_, first)| first.state.is_ok());
    let Some(logged_in) = answered().find_map(|(probe, _)| probe.client.clone().ok()) else { return };
    let mut missing = listed(visits.iter().map(|(_, first)| first));
    missing.retain(|id, _| answered().all(|(_, first)| first.member_id() != Some(*id)));
    let failed = visits.extract_if(.., |(_, first)| matches!(first.state, Err(Failure::Call(_))));
    let mut urls: Vec<_> = failed.map(|(probe, _)| probe.url).collect();
    // If a remote member advertises localhost, that URL would lead to an unrelated server on this machine.
    let is_remote = visits.iter().all(|(probe, _)| is_on_network(&probe.url));
    let advertised = missing.into_values().flat_map(|member| member.client_ur_ls);
    urls.extend(advertised.filter(|url| !is_remote || is_on_network(url)).take(MAX_ADVERTISED_URLS));
    let mut probes = Vec::new();
    for url in urls {
        if let (Ok(target), Ok(own)) = (options.target(&url), logged_in.only(&url))
            && visits
                .iter()
                .map(|(probe, _)| probe)
                .chain(&probes)
                .all(|probe| probe.target != target || probe.client.is_err())
        {
            probes.push(Probe { target, client: trusted.check(client, &url).map(|()| own), url });
        }
    }
    visits.extend(visit(probes, options).await);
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
fn without_repeats(servers: Vec<Server>, endpoints: &[String], metrics_urls: &[String]) -> Vec<Server> {
    let (mut kept, mut others): (Vec<_>, Vec<_>) =
        servers.into_iter().partition(|server| server.state().is_some() || endpoints.contains(&server.url));
    others.sort_by_key(|other| (metrics_urls.contains(&other.url), other.metrics().is_none()));
    let id = |server: &Server| server.last.member_id().or(server.member.as_ref().map(|member| member.id));
    for other in others {
        match kept.iter_mut().find(|server| id(server).is_some() && id(server) == id(&other)) {
            Some(same) => {
                if let (Err(_), Err(Failure::NotServing(_))) = (&same.last.state, &other.last.state) {
                    same.last.state = other.last.state;
                }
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
    if !member.client_ur_ls.iter().chain([&probe.url]).any(|url| is_on_network(url)) {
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
    timeout(OPEN_READ_LIMIT, read).await.ok()?
}

async fn hashes(visits: &[Visit], last: &[Sample]) -> Result<BTreeMap<String, u32>, String> {
    let serving =
        visits.iter().zip(last).filter(|(_, last)| last.state.as_ref().is_ok_and(|state| state.read.is_ok()));
    let (urls, clients): (Vec<_>, Vec<_>) =
        serving.filter_map(|((probe, _), _)| Some((probe.url.clone(), probe.client.as_ref().ok()?))).unzip();
    let hashes = comparable_hashes(&clients).await.map_err(|error| error.to_string())?;
    Ok(urls.into_iter().zip(hashes.ok_or("the voters gave no hashes at one revision")?).collect())
}
