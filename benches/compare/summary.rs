//! The figures that README.md and docs/performance.md show.

use std::collections::BTreeSet;

use crate::figures::{Unit, consistent_ratio, difference};
use crate::report::Mode::{
    BusyHost, ControlPlane, Floods, Kubernetes, LowRate, OneMember, Overwrites, Store, ThreeMembers,
};
use crate::report::{Case, MEASURES, Mode, ONCE, P50, P99, RATE, Report};

/// A table row: its name, the mode of its report, a prefix of its case's name, and the JSON pointer to its figure.
type Row = (&'static str, Mode, &'static str, &'static str);

/// The rows in the README.
const HEADLINES: &[Row] = &[
    ("puts, 1000 clients", ThreeMembers, "put, 1000 clients", RATE),
    ("p99 put latency, 1000 clients", ThreeMembers, "put, 1000 clients", P99),
    ("linearizable gets, 100 clients", ThreeMembers, "range, linearizable", RATE),
    ("failover time, leader killed", ThreeMembers, "failover time, leader killed", ONCE),
    ("failover time, leader unresponsive", ThreeMembers, "failover time, leader unresponsive", ONCE),
    ("Kubernetes: CPU usage", ControlPlane, "CPU usage", ONCE),
    ("Kubernetes: minimum memory", ControlPlane, "minimum memory limit", ONCE),
];

/// The rows in docs/performance.md. They link to their figures instead of repeating them. A row appears once its
/// report is published.
const ROWS: &[Row] = &[
    ("puts, 1000 clients", OneMember, "put, 1000 clients", RATE),
    ("median put latency, one client", OneMember, "put, 1 client", P50),
    ("linearizable gets, 1000 clients", OneMember, "range, linearizable, 1000 clients", RATE),
    ("events for 1000 watchers", OneMember, "watch fan-out, 1000", RATE),
    ("a million keys: memory", Store, "resident memory", ONCE),
    ("a million keys: disk usage", Store, "data directory", ONCE),
    ("a million keys: restart time", Store, "restart time", ONCE),
    ("CPU usage at 70 writes/s", LowRate, "one member, 70 writes/s, CPU", ONCE),
    ("scattered overwrites: disk writes", Overwrites, "scattered overwrites, default compaction, disk", ONCE),
    (
        "scattered overwrites with `--physical`: disk writes",
        Overwrites,
        "scattered overwrites, physical compaction, disk",
        ONCE,
    ),
    ("real Kubernetes control plane: mean storage latency", ControlPlane, "mean storage latency", ONCE),
    ("synthetic load of 5000 nodes: CPU usage", Kubernetes, "5000 nodes, CPU", ONCE),
    ("busy host: p99 put latency during a snapshot", BusyHost, "snapshot, p99", ONCE),
];

/// The default length of a throughput round. The README warns of shorter ones.
pub const THROUGHPUT_SECONDS: f64 = 20.0;

/// The table for the README. Its last row is the highest consistent ratio of all reports, so that a noisy result
/// cannot hide a real loss.
///
/// # Errors
/// A row has no result.
pub fn headlines(reports: &[Report]) -> Result<String, String> {
    let mut text = format!(
        "| | Decklog | etcd {} | Decklog vs. etcd |\n| --- | --- | --- | --- |\n",
        etcd_versions(reports)
    );
    for (name, mode, case, pointer) in HEADLINES {
        text += &headline(name, find_case(find_report(reports, *mode)?, case)?, pointer);
    }
    let cases = reports.iter().flat_map(|report| report.cases.iter().map(move |case| (report, case)));
    let measured = cases
        .flat_map(|(report, case)| {
            MEASURES.map(|measure| (consistent_ratio(case, measure.1), report, case, measure))
        })
        .filter(|(_, _, case, (_, pointer))| case.has(pointer));
    if let Some((_, report, case, (measure, pointer))) =
        measured.max_by(|left, right| left.0.total_cmp(&right.0))
    {
        let measure = if pointer == ONCE { String::new() } else { format!(", {measure}") };
        let page = report.mode.name();
        let name = format!("[worst in this suite](benches/results/{page}.md): {}{measure}", case.name);
        text += &headline(&name, case, pointer);
    }
    text += &match find_report(reports, ThreeMembers)?.seconds {
        THROUGHPUT_SECONDS.. => String::new(),
        seconds => format!("\n**Throughput rounds lasted only {seconds} seconds.**\n"),
    };
    Ok(text + &crate::floods::headline(find_report(reports, Floods)?))
}

/// The table for docs/performance.md.
///
/// # Errors
/// A row has no result.
pub fn table(reports: &[Report]) -> Result<String, String> {
    let mut text =
        format!("| | Decklog vs. etcd {} | rounds |\n| --- | --- | --- |\n", etcd_versions(reports));
    for (name, mode, case, pointer) in ROWS {
        let Some(report) = reports.iter().find(|report| report.mode == *mode) else { continue };
        let (page, difference) = (mode.name(), difference(find_case(report, case)?, pointer));
        let length = if *pointer == ONCE { String::new() } else { format!(" × {} s", report.seconds) };
        text += &format!(
            "| [{name}](../benches/results/{page}.md) | {difference} | {}{length} |\n",
            report.rounds
        );
    }
    Ok(text)
}

fn headline(name: &str, case: &Case, pointer: &str) -> String {
    let (unit, (etcd, decklog)) = (Unit::of(case, pointer), case.sides(pointer));
    let (etcd, decklog) = (unit.median(etcd), unit.median(decklog));
    let rounds = if case.decklog.len() == 1 { " (one round)" } else { "" };
    format!("| {name} | {decklog} | {etcd} | **{}**{rounds} |\n", difference(case, pointer))
}

fn etcd_versions(reports: &[Report]) -> String {
    let compared = reports.iter().filter(|report| report.cases.iter().any(|case| !case.etcd.is_empty()));
    let versions: BTreeSet<&str> = compared.map(|report| report.etcd_version.as_str()).collect();
    Vec::from_iter(versions).join(" or ")
}

fn find_report(reports: &[Report], mode: Mode) -> Result<&Report, String> {
    reports
        .iter()
        .find(|report| report.mode == mode)
        .ok_or_else(|| format!("{}.json is missing", mode.name()))
}

fn find_case<'a>(report: &'a Report, name: &str) -> Result<&'a Case, String> {
    let case = report.cases.iter().find(|case| case.name.starts_with(name));
    case.ok_or_else(|| format!("{}.json has no case named \"{name}\"", report.mode.name()))
}
