//! The checks of storage usage: `alarm`, `space` and `history`.
//!
//! All members hold the same data, so a full store is reported as one finding, with the figures of the fullest member.

use std::collections::BTreeMap;

use super::cluster_state::{ClusterState, Server};
use super::report::{Finding, Report, joined};
use super::sample::Sample;
use crate::base::prefix;
use crate::tools::table::size;
use crate::wire::console::QuotaUse;

const NEARLY_FULL: f64 = 0.8;
/// The most prefixes that one finding lists. A `--prefix-quota` rule with a `*` wildcard can match hundreds.
const MAX_NAMED_PREFIXES: usize = 5;
const RAISE: &str = "raise --quota-backend-bytes on all members";
const DEFRAG: &str = "`etcdctl defrag` on one member at a time (it blocks that member)";

struct StoreBytes {
    /// The bytes that count against the quota: the whole file for etcd, and only the bytes in use for Decklog.
    counted: f64,
    used: f64,
    quota: f64,
    /// Whether the real quota is unknown, so that `quota` holds the file size instead.
    is_quota_assumed: bool,
}

impl StoreBytes {
    fn of(server: &Server) -> Option<Self> {
        let (file, used, quota) = match server.state().map(|state| &state.status) {
            Some(status) => {
                (status.db_size as f64, status.db_size_in_use as f64, status.db_size_quota as f64)
            }
            None => (
                server.metric("etcd_mvcc_db_total_size_in_bytes")?,
                server.metric("etcd_mvcc_db_total_size_in_use_in_bytes")?,
                0.0,
            ),
        };
        // etcd 3.5 omits the quota from its status, so fall back to the metric. A negative quota means unlimited.
        let known = if quota == 0.0 { server.metric("etcd_server_quota_backend_bytes") } else { Some(quota) };
        // If the quota is unknown because the member serves no metrics, a NOSPACE alarm still shows that the file has
        // reached it.
        let quota = known.or(has_no_space(server).then_some(file))?;
        let quota = if quota > 0.0 { quota } else { f64::INFINITY };
        let counted = if server.is_etcd() { file } else { used };
        Some(Self { counted, used, quota, is_quota_assumed: known.is_none() })
    }

    fn fraction(&self) -> f64 {
        self.counted / self.quota
    }
}

/// Returns the server that is closest to its quota, if it uses more than 80 % of the quota.
pub(super) fn fullest(servers: &[Server]) -> Option<&Server> {
    let fractions = servers.iter().filter_map(|server| Some((server, StoreBytes::of(server)?.fraction())));
    let full = fractions.filter(|(_, fraction)| *fraction > NEARLY_FULL);
    full.max_by(|one, other| one.1.total_cmp(&other.1)).map(|(server, _)| server)
}

fn alarms(server: &Server) -> Option<impl Iterator<Item = &str>> {
    Some(server.state()?.status.errors.iter().filter_map(|error| Some(error.split_once("alarm:")?.1.trim())))
}

fn has_no_space(server: &Server) -> bool {
    alarms(server).is_some_and(|mut kinds| kinds.any(|kind| kind == "NOSPACE"))
}

pub(super) fn alarm(server: &Server, cluster: &ClusterState, findings: &mut Vec<Finding>) -> Option<()> {
    const DISARM: &str = "`etcdctl alarm disarm`";
    for kind in alarms(server)? {
        let text = format!("The {kind} alarm is active, so writes fail.");
        findings.push(match (kind, diagnosis(cluster)) {
            ("NOSPACE", Some((_, cause, remedy))) => {
                Finding::problem(format!("{text} {cause}"), format!("{remedy} Finally, run {DISARM}."))
            }
            ("NOSPACE", None) => {
                Finding::problem(text, format!("Run {DISARM}. If the alarm returns, {RAISE}."))
            }
            _ => Finding::problem(
                text,
                "Rerun this command with --hash, and see \"Compare the data\" in docs/cluster.md.",
            ),
        });
    }
    Some(())
}

pub(super) fn space(server: &Server, cluster: &ClusterState, findings: &mut Vec<Finding>) -> Option<()> {
    findings.extend(full_prefixes(server, cluster));
    full_store("space", server, cluster, findings)?;
    (server.is_etcd() || server.state()?.read.is_err() || quotas(&server.last).is_some()).then_some(())
}

pub(super) fn history(server: &Server, cluster: &ClusterState, findings: &mut Vec<Finding>) -> Option<()> {
    full_store("history", server, cluster, findings)
}

fn full_store(
    check: &str,
    server: &Server,
    cluster: &ClusterState,
    findings: &mut Vec<Finding>,
) -> Option<()> {
    let has_alarm = cluster.servers.iter().any(has_no_space);
    if StoreBytes::of(server)?.fraction() > NEARLY_FULL
        && !has_alarm
        && let Some((_, text, remedy)) = diagnosis(cluster).filter(|(name, ..)| *name == check)
    {
        findings.push(Finding::warning(text, remedy));
    }
    Some(())
}

/// Diagnoses the fullest store, if it is nearly full. Returns the check name (`space` or `history`), a description of
/// the problem, and its remedy.
fn diagnosis(cluster: &ClusterState) -> Option<(&'static str, String, String)> {
    let server = fullest(&cluster.servers)?;
    let bytes = StoreBytes::of(server)?;
    let quota = size(bytes.quota as u64);
    let full = match bytes.is_quota_assumed {
        true => format!("The store size is {quota}"),
        false => format!("The store is at {:.0}% of its {quota} quota", 100.0 * bytes.fraction()),
    };
    let revision = server.state().map_or("REVISION".to_owned(), |state| state.header().revision.to_string());
    let then = if server.is_etcd() { format!(", and then {DEFRAG}") } else { String::new() };
    let compact = format!(
        "run `etcdctl compaction --physical {revision}`{then}. To limit future growth, set or shorten \
         --auto-compaction-retention on all members."
    );
    if bytes.used / bytes.quota <= NEARLY_FULL {
        let text = format!("{full}, but only {} is in use.", size(bytes.used as u64));
        // If the quota is unknown, the file size stands in for it. The file may have grown beyond the real quota, so
        // the data may still be too large after a defragmentation.
        let more = if bytes.is_quota_assumed {
            format!(" If that frees too little, {compact}")
        } else {
            String::new()
        };
        return Some(("space", text, format!("Run {DEFRAG}.{more}")));
    }
    // The reported live and history bytes cover only keys that the user may read. Rely on them only if they explain
    // more than half of the store's bytes in use.
    let usage =
        server.usage.as_ref().map(|all| (all.live_bytes.unsigned_abs(), all.history_bytes.unsigned_abs()));
    let Some((live, history)) =
        usage.filter(|(live, history)| *live as f64 + *history as f64 > bytes.used / 2.0)
    else {
        let commands = match &server.du_by_snapshot {
            [save, open] if server.is_etcd() => {
                format!("`{save}` and `{open}`, then remove the snapshot file, which contains all your data")
            }
            _ => "`decklog du` as root".to_owned(),
        };
        let remedy = format!(
            "For a breakdown, run {commands}. If LIVE is large, {RAISE}. If HISTORY is large, {compact}"
        );
        return Some(("space", format!("{full}, including both live keys and history."), remedy));
    };
    let text = format!("{full}: {} of live keys and {} of history.", size(live), size(history));
    Some(match history > live {
        true => ("history", text, format!("To discard the history, {compact}")),
        false => (
            "space",
            text,
            format!("Find the largest prefixes with `decklog du`. If you need all the data, {RAISE}."),
        ),
    })
}

/// Identifies a prefix quota: the prefix, whether the limit counts keys instead of bytes, and the limit.
type Rule<'a> = (&'a [u8], bool, u64);

fn rule(quota: &QuotaUse) -> Rule<'_> {
    (&quota.prefix, quota.counts_keys, quota.limit)
}

fn quotas(sample: &Sample) -> Option<&[QuotaUse]> {
    Some(&sample.state.as_ref().ok()?.quotas.as_ref()?.quotas)
}

fn amount(counts_keys: bool, amount: u64) -> String {
    if counts_keys { format!("{amount} keys") } else { size(amount) }
}

fn full_prefixes(server: &Server, cluster: &ClusterState) -> Option<Finding> {
    const REMEDY: &str = "Find the client with `decklog top` and stop it. Then free up space or raise \
                          --prefix-quota on all members: see docs/prefix-quotas.md.";
    // Use each quota's highest usage across members. They are sampled at different times, and differing figures would
    // split one finding into several.
    let mut max_used: BTreeMap<Rule, u64> = BTreeMap::new();
    for quota in cluster.servers.iter().filter_map(|any| quotas(&any.last)).flatten() {
        max_used.entry(rule(quota)).and_modify(|used| *used = quota.used.max(*used)).or_insert(quota.used);
    }
    let fractions =
        quotas(&server.last)?.iter().map(|quota| (max_used[&rule(quota)] as f64 / quota.limit as f64, quota));
    let mut full: Vec<_> = fractions.filter(|(fraction, _)| *fraction >= NEARLY_FULL).collect();
    full.sort_by(|one, other| other.0.total_cmp(&one.0).then(rule(one.1).cmp(&rule(other.1))));
    let sentences = full.iter().take(MAX_NAMED_PREFIXES).map(|(fraction, quota)| {
        let (name, limit) = (prefix::printable(&quota.prefix), amount(quota.counts_keys, quota.limit));
        format!("The prefix \"{name}\" is at {:.0}% of its quota of {limit}.", 100.0 * fraction)
    });
    let mut text = sentences.collect::<Vec<_>>().join(" ");
    if full.len() > MAX_NAMED_PREFIXES {
        text += " `decklog du` shows the others.";
    }
    // A quota can reject writes without appearing nearly full: the user may lack permission to see the prefix, or the
    // rejected value exceeds the remaining capacity.
    if full.is_empty() && server.increase("decklog_prefix_quota_refusals_total") > Some(0.0) {
        text += "A prefix quota is rejecting writes.";
    }
    (!text.is_empty()).then(|| Finding::warning(text, REMEDY))
}

/// Warns if the members have different prefix quotas. Each member checks only its own clients' writes, so a quota is
/// effective only if all members have it.
pub(super) fn compare_quotas(cluster: &ClusterState, report: &mut Report) {
    // Prefixes that match a `*` rule come and go, so a difference between members' quotas counts only if both samples
    // of the members show it.
    let has = |server: &Server, wanted: Rule| {
        [&server.first, &server.last].map(|sample| {
            let response = sample.state.as_ref().ok()?.quotas.as_ref()?;
            Some(response.quotas.iter().any(|quota| rule(quota) == wanted))
                .filter(|has| *has || response.more == 0)
        })
    };
    let names = |wanted: Rule, response: bool| {
        let servers = cluster.servers.iter().filter(|server| has(server, wanted) == [Some(response); 2]);
        servers.map(Server::name).collect::<Vec<_>>()
    };
    let mut rules = cluster.servers.iter().filter_map(|server| quotas(&server.last)).flatten().map(rule);
    let difference = rules.find(|rule| !names(*rule, false).is_empty() && !names(*rule, true).is_empty());
    if let Some(rule @ (name, counts_keys, limit)) = difference {
        let text = format!(
            "The members have different prefix quotas. For example, \"{}\" is limited to {} on {}, but not \
             on {}.",
            prefix::printable(name),
            amount(counts_keys, limit),
            joined(names(rule, true)),
            joined(names(rule, false)),
        );
        report.add("space", Finding::warning(text, "Set the same --prefix-quota on all members."), None);
    }
}
