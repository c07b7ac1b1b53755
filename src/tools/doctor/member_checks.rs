//! The checks that run on each member. Their thresholds follow `deploy/alerts.yaml`.
//!
//! A check returns `None` as soon as data that it needs is missing, and is then reported as skipped. Findings that it
//! has already added are kept.

use super::availability::{is_out_of_reach, lag, quorum, unreachable};
use super::cluster_checks::{self, SPLIT_REMEDY};
use super::cluster_state::{ClusterState, Server, is_exposed, unix_seconds};
use super::report::{Finding, Report};
use super::sample::Failure;
use super::space::{alarm, history, space};
use super::standby;
use crate::base::version::minor_and_patch;
use crate::tools::scrape::Scrape;

type Check = fn(&Server, &ClusterState, &mut Vec<Finding>) -> Option<()>;

/// The per-member checks with their names. The names must not change, because scripts read them from the output.
const CHECKS: [(&str, Check); 15] = [
    ("unreachable", unreachable),
    ("split", split),
    ("quorum", quorum),
    ("alarm", alarm),
    ("space", space),
    ("history", history),
    ("lag", lag),
    ("standby", standby::check),
    ("disk", disk),
    ("elections", elections),
    ("certificate", certificate),
    ("version", version),
    ("security", security),
    ("backup", backup),
    ("memory", memory),
];

/// The checks that would all report the same cause on an unhealthy member. They are skipped there, and
/// `unhealthy_finding` reports the cause once.
const UNHEALTHY_SYMPTOMS: [&str; 4] = ["unreachable", "quorum", "lag", "disk"];

const DAY_SECONDS: f64 = 86_400.0;
const CERTIFICATE_DAYS: f64 = 14.0;
/// The fewest WAL fsyncs between the doctor's two samples that give a meaningful 99th percentile. With fewer, the `disk`
/// check also evaluates the member's whole uptime.
const MIN_FLUSHES: f64 = 100.0;
/// A disk this slow cannot complete `MIN_FLUSHES` during a run, so it is recognized by its mean fsync time.
const SLOW_MEAN_SECONDS: f64 = 0.05;
/// A high mean causes a finding only with this many slow WAL fsyncs, so that one spike on a quiet member does not.
const MIN_FLUSHES_FOR_MEAN: f64 = 3.0;
/// The fewest slow WAL fsyncs that cause a finding, so that one latency spike does not. The corresponding Prometheus
/// alert instead waits ten minutes before it fires.
const MIN_SLOW_FLUSHES: f64 = 10.0;

pub(super) fn check(server: &Server, cluster: &ClusterState, report: &mut Report) {
    let mut unhealthy_finding = unhealthy_finding(server);
    for (name, check) in CHECKS {
        let mut findings = Vec::new();
        if let Some((_, finding)) = unhealthy_finding.take_if(|(check, _)| *check == name) {
            findings.push(finding);
        } else if server.last.is_unhealthy() && UNHEALTHY_SYMPTOMS.contains(&name)
            || check(server, cluster, &mut findings).is_none()
        {
            findings.push(skipped_finding(server, cluster));
        }
        for finding in findings {
            report.add(name, finding, Some(server.name()));
        }
    }
}

/// Returns a finding if a certificate has expired or expires soon. `expires_at` is the earliest expiry in its chain, as
/// a Unix timestamp in seconds.
pub(super) fn expiry(certificate: &str, expires_at: f64, cluster: &ClusterState) -> Option<Finding> {
    const REMEDY: &str =
        "Renew the certificate. If its own expiry is later, renew the intermediate or root CA.";
    let days = (expires_at - unix_seconds(cluster.now)) / DAY_SECONDS;
    if days < 0.0 {
        return Some(Finding::problem(format!("{certificate} has expired."), REMEDY));
    }
    (days < CERTIFICATE_DAYS)
        .then(|| Finding::warning(format!("{certificate} expires in {days:.1} days."), REMEDY))
}

fn skipped_finding(server: &Server, cluster: &ClusterState) -> Finding {
    match &server.last.state {
        Err(Failure::NotAllowed(reason)) => Finding::skipped(format!("{reason}."), ""),
        Err(_) if is_out_of_reach(server, cluster) => Finding::skipped(
            "The client URL is unreachable from this host, but a successful read shows that more members \
             are serving than could be reached.",
            "Add a reachable address to --endpoints, or run this command on a member's host.",
        ),
        Err(_) => Finding::without_status(),
        Ok(_) if server.metrics().is_none() => {
            Finding::skipped("Cannot fetch /metrics from the client URL.", "Add --metrics-urls.")
        }
        Ok(_) if server.member.is_none() => {
            Finding::skipped("The server is not in any member list.", "Add a voter to --endpoints.")
        }
        Ok(_) => Finding::skipped("A request failed, or this version does not export a required metric.", ""),
    }
}

/// If the member is unhealthy, returns the name of the check that reports this, and the finding.
fn unhealthy_finding(server: &Server) -> Option<(&'static str, Finding)> {
    let text = match &server.last.state {
        _ if !server.last.is_unhealthy() => return None,
        Err(Failure::NotServing(reason)) => format!("The member is unhealthy. It {reason}"),
        _ => "The member is unhealthy and is not serving clients. Its logs show the cause.".to_owned(),
    };
    let (check, remedy) = match server.metric("decklog_disk_full") > Some(0.0) {
        true => ("disk", "Expand the volume or free up space: see docs/full-disk.md."),
        false => ("lag", "Check its disk, CPU and network. If the disk has failed, see docs/lost-member.md."),
    };
    let remedy = format!(
        "{remedy} The member then recovers automatically. Do not restart other members until it does."
    );
    Some((check, Finding::problem(text, remedy)))
}

/// Reports a split brain that a Decklog member has detected itself, which works even if the conflicting cluster is not
/// among the endpoints. `cluster_checks::split` finds conflicts among the sampled servers.
fn split(server: &Server, cluster: &ClusterState, findings: &mut Vec<Finding>) -> Option<()> {
    if !server.is_etcd()
        && server.last.metrics.as_ref()?.sum("decklog_split_brain")? > 0.0
        && cluster_checks::split(cluster).is_none()
    {
        let text = "The member reports a split brain. Its \"split brain\" log line summarizes the addresses \
                    and data of both sides.";
        findings.push(Finding::problem(text, SPLIT_REMEDY));
    }
    server.first.state.as_ref().ok().and(server.state()).map(drop)
}

fn disk(server: &Server, _: &ClusterState, findings: &mut Vec<Finding>) -> Option<()> {
    let (metrics, remedy) =
        (server.metrics()?, "Check the disk for faults and competing I/O. Members require SSDs.");
    if metrics.sum("decklog_unsafe_no_fsync") > Some(0.0) {
        let text =
            "WAL fsync is disabled, so a power failure can lose acknowledged writes or corrupt the data.";
        findings.push(Finding::warning(
            text,
            "Unless this is a test member, restart it without --unsafe-no-fsync.",
        ));
    }
    if metrics.sum("decklog_disk_full") > Some(0.0) {
        findings.push(Finding::problem("The disk is full.", "Expand the volume: see docs/full-disk.md."));
    } else if let Some(fault) = metrics.series("decklog_unfit_to_lead").find(|series| series.value > 0.0) {
        let text = format!("The {} disk is {}.", fault.label("disk")?, fault.label("cause")?);
        findings.push(Finding::warning(text, remedy));
    }
    let uptime = Flushes::of(metrics)?;
    let run = server.first.metrics.as_ref().and_then(Flushes::of).map(|first| uptime.since(first));
    let texts = [
        run.and_then(|run| run.slow_mean().or_else(|| run.slow_share().filter(|_| run.all >= MIN_FLUSHES)))
            .map(|text| format!("During this run, {text}.")),
        uptime
            .slow_share()
            .filter(|_| run.is_none_or(|run| run.all < MIN_FLUSHES))
            .map(|text| format!("Since startup, {text}.")),
    ];
    findings.extend(texts.into_iter().flatten().map(|text| Finding::warning(text, remedy)));
    Some(())
}

/// The WAL fsyncs of a member during some period.
#[derive(Clone, Copy)]
struct Flushes {
    all: f64,
    /// The number that took over 16 ms. The Prometheus alert for slow fsyncs has a threshold of 10 ms, but the
    /// histogram has no such bucket, so the next larger one is used.
    slow: f64,
    seconds: f64,
}

impl Flushes {
    fn of(metrics: &Scrape) -> Option<Self> {
        let all = metrics.sum("etcd_disk_wal_fsync_duration_seconds_count")?;
        let mut buckets = metrics.series("etcd_disk_wal_fsync_duration_seconds_bucket");
        let fast = buckets.find(|bucket| bucket.label("le") == Some("0.016"))?.value;
        Some(Self {
            all,
            slow: all - fast,
            seconds: metrics.sum("etcd_disk_wal_fsync_duration_seconds_sum")?,
        })
    }

    fn since(self, earlier: Self) -> Self {
        Self {
            all: self.all - earlier.all,
            slow: self.slow - earlier.slow,
            seconds: self.seconds - earlier.seconds,
        }
    }

    fn slow_mean(self) -> Option<String> {
        let mean = self.seconds / self.all;
        (self.slow >= MIN_FLUSHES_FOR_MEAN && mean > SLOW_MEAN_SECONDS)
            .then(|| format!("{} WAL fsyncs took {:.0} ms on average", self.all, mean * 1000.0))
    }

    fn slow_share(self) -> Option<String> {
        (self.slow >= MIN_SLOW_FLUSHES && self.slow > self.all / 100.0)
            .then(|| format!("{} of {} WAL fsyncs took over 16 ms", self.slow, self.all))
    }
}

fn uptime_minutes(server: &Server, cluster: &ClusterState) -> Option<f64> {
    Some((unix_seconds(cluster.now) - server.metric("process_start_time_seconds")?) / 60.0)
}

fn elections(server: &Server, cluster: &ClusterState, findings: &mut Vec<Finding>) -> Option<()> {
    const CHANGES: &str = "etcd_server_leader_changes_seen_total";
    // Subtract one, because the counter includes the first leader that the member saw after startup.
    let (all, minutes) = (server.metric(CHANGES)? - 1.0, uptime_minutes(server, cluster)?);
    let text = match server.increase(CHANGES)? {
        recent if recent > 1.0 => format!("The leader changed {recent} times during this run."),
        _ if all > 3.0 * (minutes / 15.0).max(1.0) => {
            format!(
                "The leader changed {all} times since the member started {:.0} min ago.",
                minutes.max(1.0)
            )
        }
        _ => return Some(()),
    };
    let remedy = "Unless you restarted members, check their disks, CPU and network. High-latency links need \
                  a longer --election-timeout.";
    findings.push(Finding::warning(text, remedy));
    Some(())
}

fn certificate(server: &Server, cluster: &ClusterState, findings: &mut Vec<Finding>) -> Option<()> {
    let reported = || {
        server
            .metrics()
            .into_iter()
            .flat_map(|all| all.series("decklog_certificate_not_after_timestamp_seconds"))
    };
    for series in reported() {
        findings.extend(expiry(
            &format!("The certificate in {}", series.label("certificate")?),
            series.value,
            cluster,
        ));
    }
    let presented = server.last.certificate_expiry.or(server.first.certificate_expiry).map(unix_seconds);
    if let Some(expires_at) =
        presented.filter(|expires_at| reported().all(|series| series.value != *expires_at))
    {
        findings.extend(expiry("The server certificate for clients", expires_at, cluster));
    }
    (server.is_etcd() || server.metrics().is_some()).then_some(())
}

fn version(server: &Server, _: &ClusterState, findings: &mut Vec<Finding>) -> Option<()> {
    let ("etcd", version) = server.name_and_version()? else { return Some(()) };
    let remedy = "Upgrade to the latest etcd 3.5 patch release, then rerun this command with --hash.";
    match minor_and_patch(version) {
        Some((5, 0..=2)) => {
            findings.push(Finding::problem(format!("etcd {version} can lose data in a crash."), remedy))
        }
        Some((..5, _)) => {
            findings.push(Finding::warning(
                format!("etcd {version} is too old for this report to be reliable."),
                remedy,
            ));
        }
        _ => {}
    }
    Some(())
}

fn security(server: &Server, _: &ClusterState, findings: &mut Vec<Finding>) -> Option<()> {
    let member = server.member.as_ref()?;
    let is_plain = |url: &String| url.starts_with("http://") && is_exposed(url);
    if member.peer_ur_ls.iter().any(is_plain) {
        let text = "The peer URL does not use TLS, so anyone who can reach it can impersonate a member.";
        findings.push(Finding::warning(
            text,
            "Enable peer mTLS with https URLs and --peer-trusted-ca-file: see docs/tls.md.",
        ));
    }
    if member.client_ur_ls.iter().any(is_plain) || member.is_standby() && is_plain(&server.url) {
        let text = "The client URL does not use TLS, so values and passwords are sent in plaintext.";
        findings.push(Finding::warning(text, "Use https with --cert-file: see docs/tls.md."));
    }
    if server.allows_anonymous? {
        let text = "The member accepts clients with neither a certificate nor a login.";
        findings
            .push(Finding::warning(text, "Enable authentication or --client-cert-auth: see docs/users.md."));
    }
    Some(())
}

fn backup(server: &Server, cluster: &ClusterState, findings: &mut Vec<Finding>) -> Option<()> {
    const GAPS: &str = "decklog_backup_gaps_total";
    if server.is_etcd() || server.metric("decklog_backup_enabled")? == 0.0 {
        return Some(());
    }
    findings.extend(super::backup_path::finding(server));
    let remedy =
        "The member's logs show the cause. Check the backup target, then run `decklog backup verify`.";
    // Use the time of the latest write to the backup by any member. A member that cannot reach the backup target does
    // not learn that another member has backed up its writes.
    let saves =
        cluster.servers.iter().filter_map(|any| any.metric("decklog_backup_last_save_timestamp_seconds"));
    let is_saving = unix_seconds(cluster.now) - saves.fold(0.0, f64::max) < 120.0;
    let unsaved = server.metric("decklog_backup_unsaved_seconds")?;
    if unsaved > 60.0 && !is_saving {
        findings.push(Finding::warning(
            format!("Writes from the last {:.0} min are not backed up.", unsaved / 60.0),
            remedy,
        ));
    }
    if server.increase("decklog_backup_failures_total")? > 0.0 {
        findings.push(Finding::warning("A backup read or write failed during this run.", remedy));
    }
    if server.increase(GAPS)? > 0.0 || server.metric(GAPS)? > 0.0 && uptime_minutes(server, cluster)? < 60.0 {
        findings.push(Finding::warning("Some restore points from the last hour are missing.", remedy));
    }
    Some(())
}

fn memory(server: &Server, _: &ClusterState, findings: &mut Vec<Finding>) -> Option<()> {
    if server.is_etcd() {
        return Some(());
    }
    // Skip the `memory` check on releases without this metric, because they also lack the memory pressure counters.
    server.metric("decklog_memory_limit_bytes")?;
    let remedy = "Find the client with `decklog top`. For memory requirements, see docs/sizing.md.";
    let seconds = server.last.taken.duration_since(server.first.taken).as_secs_f64();
    if server.increase("decklog_memory_refusals_total")? > 0.0 {
        findings.push(Finding::warning("The member is rejecting requests under memory pressure.", remedy));
    } else if server.increase("decklog_memory_wait_seconds_sum")? > seconds {
        findings.push(Finding::warning("Requests are delayed by memory pressure.", remedy));
    }
    Some(())
}
