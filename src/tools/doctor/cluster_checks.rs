//! The checks that compare members with each other, or with the member list.

use std::collections::{BTreeMap, BTreeSet};

use super::examination::{Examination, Server, name_of, unix_seconds};
use super::member_checks::expiry;
use super::report::{Finding, Report, joined};
use super::sample::{Failure, State};

pub(super) const SPLIT_REMEDY: &str = "Check that these addresses are meant to be one cluster. If so, pause its \
    clients, and save a snapshot of each side. Only you can choose between them: see docs/split-brain.md.";

pub(super) fn check(examination: &Examination, report: &mut Report) {
    if let Some(evidence) = split(examination) {
        report.add("split", Finding::problem(evidence, SPLIT_REMEDY), None);
    }
    absent_members(examination, report);
    let programs = programs(examination);
    if programs.len() > 1 {
        let text = format!("The members run different versions: {}.", groups(&programs));
        report.add("version", Finding::warning(text, "Finish the upgrade or the move."), None);
    }
    let own_end = examination.own_certificate_end.map(unix_seconds);
    if let Some(finding) = own_end.and_then(|end| expiry("Your certificate in --cert", end, examination)) {
        report.add("certificate", finding, None);
    }
    data(examination, report);
}

pub(super) fn summary(examination: &Examination) -> String {
    let Examination { servers, members, .. } = examination;
    if members.is_empty() {
        return "The members of the cluster are unknown.".to_owned();
    }
    if split(examination).is_some() {
        return "The servers do not answer as one cluster.".to_owned();
    }
    let serving = || servers.iter().filter_map(Server::serving);
    let newest = serving().max_by_key(|state| state.status.raft_term);
    let leader = newest.and_then(|state| members.get(&state.status.leader));
    let voters = members.values().filter(|member| !member.is_learner).count();
    // If some members could not be asked, a healthy cluster would seem to lack its quorum.
    let count = if servers.iter().any(|server| matches!(server.last.state, Err(Failure::NotAllowed(_)))) {
        String::new()
    } else {
        let seen = serving().map(|state| state.header().member_id).collect::<BTreeSet<_>>().len();
        format!(" Voters seen serving: {seen} of {voters}, and a quorum is {}.", voters / 2 + 1)
    };
    format!(
        "{} {} of {}; {}.{count}",
        members.len(),
        if members.len() == 1 { "member" } else { "members" },
        joined(programs(examination).keys()),
        leader.map_or("no leader was seen".to_owned(), |leader| format!("the leader is {}", name_of(leader))),
    )
}

/// These are no findings, because a young cluster has had no compaction, and snapshots are a backup, too.
pub(super) fn unused_protections(examination: &Examination) -> Vec<&'static str> {
    let is_unused = |metric| {
        let values = examination.servers.iter().filter_map(|server| server.metric(metric));
        values.reduce(f64::max).is_some_and(|most| most <= 0.0)
    };
    let all = [
        ("compaction", "etcd_debugging_mvcc_compact_revision"),
        ("continuous backup", "decklog_backup_enabled"),
    ];
    all.into_iter().filter(|(_, metric)| is_unused(*metric)).map(|(name, _)| name).collect()
}

fn split(Examination { servers, .. }: &Examination) -> Option<String> {
    let mut pairs = servers.iter().flat_map(|one| servers.iter().map(move |other| (one, other)));
    pairs.find_map(|(one, other)| {
        Some(format!("{} and {} {}.", one.url, other.url, contradiction(one, other)?))
    })
}

/// Clusters that were founded with equal flags have equal ids. So this also looks for answers that one cluster cannot
/// give, whatever writes, elections and changes of members happen during the run.
fn contradiction(one: &Server, other: &Server) -> Option<String> {
    let ids = [one.state()?, other.state()?].map(|state| state.header().cluster_id);
    if ids[0] != ids[1] {
        return Some(format!("belong to different clusters, {:x} and {:x}", ids[0], ids[1]));
    }
    let (earlier, later) = (one.first.state.as_ref().ok()?, other.serving()?);
    let (seen, read) = (earlier.header().revision, later.header().revision);
    if read < seen {
        return Some(format!(
            "have different data: the first had revision {seen}, and a later linearizable read at the second gave {read}"
        ));
    }
    let lasting_view = |server: &Server| {
        let first = server.first.state.as_ref().ok().filter(|state| state.read.is_ok())?;
        Some(view(server.serving()?)).filter(|last| *last == view(first))
    };
    (lasting_view(one)? != lasting_view(other)?)
        .then(|| "both serve, but with different leaders, terms or members".to_owned())
}

fn view(state: &State) -> (u64, u64, BTreeSet<u64>) {
    (state.status.leader, state.status.raft_term, state.members.iter().map(|member| member.id).collect())
}

fn absent_members(Examination { servers, members, .. }: &Examination, report: &mut Report) {
    if members.is_empty() {
        let text = "No endpoint has listed the members, so others may exist.";
        report.add("unreachable", Finding::skipped(text, "Name all members in --endpoints."), None);
    }
    for member in
        members.values().filter(|member| servers.iter().all(|server| server.member.as_ref() != Some(*member)))
    {
        let start =
            format!("Start it. If it was added by mistake, run `etcdctl member remove {:x}`.", member.id);
        let (check, finding) = match (member.client_ur_ls.is_empty(), member.is_learner) {
            (true, false) => (
                "quorum",
                Finding::problem("This voter has never started, but counts for the quorum.", start),
            ),
            (true, true) => ("lag", Finding::warning("This learner has never started.", start)),
            (false, _) => {
                let text = format!(
                    "It was not examined, because {} has not led to it.",
                    joined(&member.client_ur_ls)
                );
                ("unreachable", Finding::skipped(text, "Add its address to --endpoints."))
            }
        };
        report.add(check, finding, Some(name_of(member)));
    }
}

fn data(examination: &Examination, report: &mut Report) {
    let hashes = match &examination.hashes {
        None => return,
        Some(Ok(hashes)) => hashes,
        Some(Err(cause)) => {
            let text = format!("The data was not compared: {cause}.");
            return report.add(
                "data",
                Finding::skipped(text, "Try again, as root if there are users."),
                None,
            );
        }
    };
    let is_voter = |server: &&Server| server.member.as_ref().is_some_and(|member| !member.is_learner);
    for server in
        examination.servers.iter().filter(is_voter).filter(|server| !hashes.contains_key(&server.url))
    {
        report.add("data", Finding::skipped("It has served no read.", ""), Some(server.name()));
    }
    let by_hash = names_by(examination, |server| Some(format!("hash {}", hashes.get(&server.url)?)));
    if by_hash.len() > 1 {
        let text = format!("The voters have different data at one revision: {}.", groups(&by_hash));
        let remedy = "Save a snapshot of each. Then see \"Compare the data\" in docs/cluster.md.";
        report.add("data", Finding::problem(text, remedy), None);
    }
}

fn programs(examination: &Examination) -> BTreeMap<String, BTreeSet<String>> {
    names_by(examination, |server| server.program().map(|(name, version)| format!("{name} {version}")))
}

fn names_by(
    examination: &Examination,
    key: impl Fn(&Server) -> Option<String>,
) -> BTreeMap<String, BTreeSet<String>> {
    let mut names: BTreeMap<_, BTreeSet<_>> = BTreeMap::new();
    for (key, name) in examination.servers.iter().filter_map(|server| Some((key(server)?, server.name()))) {
        names.entry(key).or_default().insert(name);
    }
    names
}

fn groups(names: &BTreeMap<String, BTreeSet<String>>) -> String {
    joined(names.iter().map(|(key, names)| format!("{key} ({})", joined(names))))
}
