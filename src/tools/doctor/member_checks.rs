//! The checks of one member. Their thresholds follow `deploy/alerts.yaml`.
//!
//! A check returns `None` as soon as it lacks a fact, and is then reported as skipped. Its findings so far stay.

use super::availability::{is_out_of_reach, lag, quorum, unreachable};
use super::cluster_checks::{self, SPLIT_REMEDY};
use super::examination::{Examination, Server, is_exposed, unix_seconds};
use super::report::{Finding, Report};
use super::sample::Failure;
use super::space::{alarm, history, space};
use super::standby;
use crate::base::version::minor_and_patch;
use crate::tools::scrape::Scrape;

type Check = fn(&Server, &Examination, &mut Vec<Finding>) -> Option<()>;

/// Scripts rely on these names.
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

/// At a sick member, these checks would all report one cause. `sickness` reports it once.
const SYMPTOMS_OF_SICKNESS: [&str; 4] = ["unreachable", "quorum", "lag", "disk"];

const DAY_SECONDS: f64 = 86_400.0;
const CERTIFICATE_DAYS: f64 = 14.0;
/// With fewer flushes between the samples, the whole uptime is judged.
const MIN_FLUSHES: f64 = 100.0;
/// The alert waits ten minutes before it fires. Here, this count keeps one hiccup from being a finding.
const MIN_SLOW_FLUSHES: f64 = 10.0;

pub(super) fn check(server: &Server, examination: &Examination, report: &mut Report) {
    let mut sickness = sickness(server);
    for (name, check) in CHECKS {
        let mut found = Vec::new();
        if let Some((_, finding)) = sickness.take_if(|(check, _)| *check == name) {
            found.push(finding);
        } else if server.last.is_sick() && SYMPTOMS_OF_SICKNESS.contains(&name)
            || check(server, examination, &mut found).is_none()
        {
            found.push(why_skipped(server, examination));
        }
        for finding in found {
            report.add(name, finding, Some(server.name()));
        }
    }
}

/// `end` is the earliest end in the chain of the certificate, in seconds since 1970.
pub(super) fn expiry(certificate: &str, end: f64, examination: &Examination) -> Option<Finding> {
    const REMEDY: &str = "Renew it. If its own date is later, renew the intermediate or the CA above it.";
    let days = (end - unix_seconds(examination.now)) / DAY_SECONDS;
    if days < 0.0 {
        return Some(Finding::problem(format!("{certificate} has expired."), REMEDY));
    }
    (days < CERTIFICATE_DAYS)
        .then(|| Finding::warning(format!("{certificate} expires in {days:.1} days."), REMEDY))
}

fn why_skipped(server: &Server, examination: &Examination) -> Finding {
    match &server.last.state {
        Err(Failure::NotAllowed(reason)) => Finding::skipped(format!("{reason}."), ""),
        Err(_) if is_out_of_reach(server, examination) => Finding::skipped(
            "Its client URL cannot be reached from here, but a read has proved that more members serve than were reached.",
            "Add its address from here to --endpoints, or run the doctor on a member's host.",
        ),
        Err(_) => Finding::without_status(),
        Ok(_) if server.metrics().is_none() => {
            Finding::skipped("Its client URL has not served its /metrics.", "Add --metrics-urls.")
        }
        Ok(_) if server.member.is_none() => {
            Finding::skipped("No member list has it.", "Add a voter to --endpoints.")
        }
        Ok(_) => Finding::skipped("It has missed a request, or its release lacks a metric.", ""),
    }
}

/// The finding for a sick member, after the name of its check.
fn sickness(server: &Server) -> Option<(&'static str, Finding)> {
    let text = match &server.last.state {
        _ if !server.last.is_sick() => return None,
        Err(Failure::NotServing(reason)) => format!("It is sick. It {reason}"),
        _ => "It is sick, and does not serve. Its log says why.".to_owned(),
    };
    let (check, remedy) = match server.metric("decklog_disk_full") > Some(0.0) {
        true => ("disk", "Enlarge the volume, or free space on it: see docs/full-disk.md."),
        false => {
            ("lag", "Check its disk, its CPU and its network. For a broken disk, see docs/lost-member.md.")
        }
    };
    let remedy = format!("{remedy} It serves again by itself. Until then, restart no other member.");
    Some((check, Finding::problem(text, remedy)))
}

/// Decklog also sees a rival that is not among the endpoints. `cluster_checks` compares those that are.
fn split(server: &Server, examination: &Examination, found: &mut Vec<Finding>) -> Option<()> {
    if !server.is_etcd()
        && server.last.metrics.as_ref()?.sum("decklog_split_brain")? > 0.0
        && cluster_checks::split(examination).is_none()
    {
        let text = "It reports a split brain. Its log line \"split brain\" has the addresses and the data of both sides.";
        found.push(Finding::problem(text, SPLIT_REMEDY));
    }
    server.first.state.as_ref().ok().and(server.state()).map(drop)
}

fn disk(server: &Server, _: &Examination, found: &mut Vec<Finding>) -> Option<()> {
    let (metrics, remedy) =
        (server.metrics()?, "Check the disk, and what else uses it. A member needs an SSD.");
    if metrics.sum("decklog_unsafe_no_fsync") > Some(0.0) {
        let text =
            "It does not flush its log, so a power cut can lose acknowledged writes, or destroy its data.";
        found.push(Finding::warning(
            text,
            "Unless it serves only tests, restart it without --unsafe-no-fsync.",
        ));
    }
    if metrics.sum("decklog_disk_full") > Some(0.0) {
        found.push(Finding::problem("Its disk is full.", "Enlarge the volume: see docs/full-disk.md."));
    } else if let Some(fault) = metrics.series("decklog_unfit_to_lead").find(|series| series.value > 0.0) {
        let text = format!("The disk of its {} is {}.", fault.label("disk")?, fault.label("cause")?);
        found.push(Finding::warning(text, remedy));
    }
    let (all, slow) = flushes(metrics)?;
    let (all, slow, period) = match server.first.metrics.as_ref().and_then(flushes) {
        Some(first) if all - first.0 >= MIN_FLUSHES => (all - first.0, slow - first.1, "During this run"),
        _ => (all, slow, "Since its start"),
    };
    if slow >= MIN_SLOW_FLUSHES && slow > all / 100.0 {
        found.push(Finding::warning(
            format!("{period}, {slow} of {all} flushes of its log took over 16 ms."),
            remedy,
        ));
    }
    Some(())
}

/// All flushes of the log, and the slow ones. The histogram has no bound at the alert's 10 ms, so this takes the next.
fn flushes(metrics: &Scrape) -> Option<(f64, f64)> {
    let all = metrics.sum("etcd_disk_wal_fsync_duration_seconds_count")?;
    let mut buckets = metrics.series("etcd_disk_wal_fsync_duration_seconds_bucket");
    Some((all, all - buckets.find(|bucket| bucket.label("le") == Some("0.016"))?.value))
}

fn uptime_minutes(server: &Server, examination: &Examination) -> Option<f64> {
    Some((unix_seconds(examination.now) - server.metric("process_start_time_seconds")?) / 60.0)
}

fn elections(server: &Server, examination: &Examination, found: &mut Vec<Finding>) -> Option<()> {
    const CHANGES: &str = "etcd_server_leader_changes_seen_total";
    // The counter includes the first leader after the start.
    let (all, minutes) = (server.metric(CHANGES)? - 1.0, uptime_minutes(server, examination)?);
    let text = match server.increase(CHANGES)? {
        recent if recent > 1.0 => format!("Its leader changed {recent} times during this run."),
        _ if all > 3.0 * (minutes / 15.0).max(1.0) => {
            format!("Its leader changed {all} times since its start, {:.0} min ago.", minutes.max(1.0))
        }
        _ => return Some(()),
    };
    let remedy = "Unless you have restarted members, check their disks, CPUs and network. Distant members need a \
                  longer --election-timeout.";
    found.push(Finding::warning(text, remedy));
    Some(())
}

fn certificate(server: &Server, examination: &Examination, found: &mut Vec<Finding>) -> Option<()> {
    let reported = || {
        server
            .metrics()
            .into_iter()
            .flat_map(|all| all.series("decklog_certificate_not_after_timestamp_seconds"))
    };
    for series in reported() {
        found.extend(expiry(
            &format!("Its certificate in {}", series.label("certificate")?),
            series.value,
            examination,
        ));
    }
    let presented = server.last.certificate_end.or(server.first.certificate_end).map(unix_seconds);
    if let Some(end) = presented.filter(|end| reported().all(|series| series.value != *end)) {
        found.extend(expiry("Its certificate for clients", end, examination));
    }
    (server.is_etcd() || server.metrics().is_some()).then_some(())
}

fn version(server: &Server, _: &Examination, found: &mut Vec<Finding>) -> Option<()> {
    let ("etcd", version) = server.program()? else { return Some(()) };
    let remedy = "Upgrade to the newest patch of etcd 3.5. Then run the doctor with --hash.";
    match minor_and_patch(version) {
        Some((5, 0..=2)) => {
            found.push(Finding::problem(format!("etcd {version} can lose data in a crash."), remedy))
        }
        Some((..5, _)) => {
            found.push(Finding::warning(
                format!("etcd {version} is too old for this report to be reliable."),
                remedy,
            ));
        }
        _ => {}
    }
    Some(())
}

fn security(server: &Server, _: &Examination, found: &mut Vec<Finding>) -> Option<()> {
    let member = server.member.as_ref()?;
    let is_plain = |url: &String| url.starts_with("http://") && is_exposed(url);
    if member.peer_ur_ls.iter().any(is_plain) {
        let text = "Its peer URL has no TLS, so whoever reaches it can act as a member.";
        found.push(Finding::warning(text, "Use https with --peer-trusted-ca-file: see docs/tls.md."));
    }
    if member.client_ur_ls.iter().any(is_plain) || member.is_standby() && is_plain(&server.url) {
        let text = "Its client URL has no TLS, so values and passwords cross the network as plain text.";
        found.push(Finding::warning(text, "Use https with --cert-file: see docs/tls.md."));
    }
    if server.is_open? {
        let text = "It serves clients that have neither a certificate nor a login.";
        found.push(Finding::warning(text, "Turn on users, or --client-cert-auth: see docs/users.md."));
    }
    Some(())
}

fn backup(server: &Server, examination: &Examination, found: &mut Vec<Finding>) -> Option<()> {
    const GAPS: &str = "decklog_backup_gaps_total";
    if server.is_etcd() || server.metric("decklog_backup_enabled")? == 0.0 {
        return Some(());
    }
    let remedy = "Its log says why. Check the backup's target, and run `decklog backup verify`.";
    // A member that cannot reach the target does not learn that another one has saved its writes.
    let saves =
        examination.servers.iter().filter_map(|any| any.metric("decklog_backup_last_save_timestamp_seconds"));
    let is_saving = unix_seconds(examination.now) - saves.fold(0.0, f64::max) < 120.0;
    let unsaved = server.metric("decklog_backup_unsaved_seconds")?;
    if unsaved > 60.0 && !is_saving {
        found.push(Finding::warning(
            format!("The backup lacks the writes of the last {:.0} min.", unsaved / 60.0),
            remedy,
        ));
    }
    if server.increase("decklog_backup_failures_total")? > 0.0 {
        found.push(Finding::warning("It has failed to write or read the backup during this run.", remedy));
    }
    if server.increase(GAPS)? > 0.0
        || server.metric(GAPS)? > 0.0 && uptime_minutes(server, examination)? < 60.0
    {
        found.push(Finding::warning("Some moments of the last hour cannot be restored.", remedy));
    }
    Some(())
}

fn memory(server: &Server, _: &Examination, found: &mut Vec<Finding>) -> Option<()> {
    if server.is_etcd() {
        return Some(());
    }
    // Releases without this metric lack the counters, too.
    server.metric("decklog_memory_limit_bytes")?;
    let remedy = "Find the client with `decklog top`, or add memory: see docs/sizing.md.";
    let seconds = server.last.taken.duration_since(server.first.taken).as_secs_f64();
    if server.increase("decklog_memory_refusals_total")? > 0.0 {
        found.push(Finding::warning("It refuses calls for lack of memory.", remedy));
    } else if server.increase("decklog_memory_wait_seconds_sum")? > seconds {
        found.push(Finding::warning("Its clients wait for memory.", remedy));
    }
    Some(())
}
