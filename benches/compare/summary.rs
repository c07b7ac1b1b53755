//! The figures that README.md and docs/performance.md show.

use std::collections::BTreeSet;

use crate::report::Mode::{BusyHost, ControlPlane, Floods, Kubernetes, OneMember, Store, ThreeMembers};
use crate::report::{CPU, Case, MEASURES, Mode, ONCE, P99, RATE, Report, ratio_text};
use crate::table::figure;

const P50: &str = "/latency_us/p50";

/// The name of a row, its report, the beginning of its case's name, and the JSON pointer to its figure.
const ROWS: &[(&str, Mode, &str, &str)] = &[
    ("puts, 1000 clients", OneMember, "put, 1000 clients", RATE),
    ("put p99, 1000 clients", OneMember, "put, 1000 clients", P99),
    ("CPU per put, 1000 clients", OneMember, "put, 1000 clients", CPU),
    ("put p50, one client", OneMember, "put, 1 client", P50),
    ("transactions, 1000 clients", OneMember, "txn-put, 1000 clients", RATE),
    ("linearizable gets, 1000 clients", OneMember, "range, linearizable, 1000 clients", RATE),
    ("linearizable get p99, 1000 clients", OneMember, "range, linearizable, 1000 clients", P99),
    ("lists of 10 000 keys", OneMember, "range of 10 000 keys", RATE),
    ("lease renewals, 1000 clients", OneMember, "lease keep-alive, 1000", RATE),
    ("events for 1000 watchers", OneMember, "watch fan-out, 1000", RATE),
    ("events in a burst of tiny values", OneMember, "watch burst", RATE),
    ("three members: puts, 1000 clients", ThreeMembers, "put, 1000 clients, to all", RATE),
    ("three members: put p99, 1000 clients", ThreeMembers, "put, 1000 clients, to all", P99),
    ("three members: put p50, one client", ThreeMembers, "put, 1 client, to the leader", P50),
    ("three members: linearizable gets, 100 clients", ThreeMembers, "range, linearizable", RATE),
    ("three members: pause when the leader is killed", ThreeMembers, "leader killed", ONCE),
    ("three members: pause when the leader falls silent", ThreeMembers, "leader falls silent", ONCE),
    ("three members: a new one copies a million keys", ThreeMembers, "new member", ONCE),
    ("three members: memory of an idle, empty one", ThreeMembers, "idle, empty member, memory", ONCE),
    ("full store: memory", Store, "resident memory", ONCE),
    ("full store: disk space", Store, "data folder", ONCE),
    ("full store: restart", Store, "restart to the first linearizable read, time", ONCE),
    ("full store: written for a scattered overwrite", Store, "scattered overwrites", ONCE),
    ("Kubernetes: CPU", ControlPlane, "CPU of the store", ONCE),
    ("Kubernetes: memory needed", ControlPlane, "memory that the store needs", ONCE),
    ("Kubernetes: written to disk", ControlPlane, "written to disk", ONCE),
    ("Kubernetes: mean call to the store", ControlPlane, "the API server's calls to the store, mean", ONCE),
    ("imitation, 1000 nodes: CPU in 30 s", Kubernetes, "1000 nodes in steady state, CPU", ONCE),
    ("imitation, 1000 nodes: memory", Kubernetes, "1000 nodes in steady state, resident", ONCE),
    ("imitation, 5000 nodes: CPU in 150 s", Kubernetes, "5000 nodes, CPU", ONCE),
    ("imitation, 5000 nodes: memory", Kubernetes, "5000 nodes, resident", ONCE),
    ("imitation, 5000 nodes: usual write p99", Kubernetes, "5000 nodes, p99 of writes between", ONCE),
    ("imitation, 5000 nodes: write p99 in compactions", Kubernetes, "5000 nodes, p99 of writes in", ONCE),
    ("written to disk for a put of 1 KiB", Kubernetes, "100 puts", ONCE),
    ("from a write to its event, p99", Kubernetes, "write to event", ONCE),
    ("busy host: put p99 during a snapshot", BusyHost, "snapshot, put p99", ONCE),
    ("busy host: login and get", BusyHost, "login and get", ONCE),
];

/// The rows in the README.
const HEADLINES: [&str; 7] = [
    "three members: puts, 1000 clients",
    "three members: put p99, 1000 clients",
    "three members: linearizable gets, 100 clients",
    "three members: pause when the leader is killed",
    "three members: pause when the leader falls silent",
    "Kubernetes: CPU",
    "Kubernetes: memory needed",
];

/// The table for the README. Its last row is the highest ratio of all reports.
pub fn headlines(reports: &[Report]) -> String {
    let cases = reports.iter().flat_map(|report| report.cases.iter().map(move |case| (report, case)));
    let measured = cases
        .flat_map(|(report, case)| {
            MEASURES.map(|measure| (case.ratios(measure.1).median, report, case, measure))
        })
        .filter(|(ratio, ..)| ratio.is_finite());
    let weakest = measured.max_by(|left, right| left.0.total_cmp(&right.0));
    let weakest = weakest.map_or(String::new(), |(_, report, case, (measure, pointer))| {
        let measure = if pointer == ONCE { String::new() } else { format!(", {measure}") };
        let (name, page) = (&case.name, report.mode.name());
        let cells = cells(case, pointer);
        format!("| our worst result: {name}{measure} ([{page}](benches/results/{page}.md)) | {cells} |\n")
    });
    let floods = reports.iter().find(|report| report.mode == Floods);
    let floods = floods.map_or(String::new(), crate::floods::headline);
    format!("{}{weakest}{floods}", table_of(reports, |name| HEADLINES.contains(&name)))
}

/// The table for docs/performance.md.
pub fn table(reports: &[Report]) -> String {
    table_of(reports, |_| true)
}

fn table_of(reports: &[Report], is_wanted: impl Fn(&str) -> bool) -> String {
    let used = reports.iter().filter(|report| ROWS.iter().any(|(_, mode, ..)| *mode == report.mode));
    let versions: BTreeSet<&str> = used.map(|report| report.etcd_version.as_str()).collect();
    let versions = Vec::from_iter(versions).join(" or ");
    let mut text = format!("| | Decklog | etcd {versions} | ratio |\n| --- | --- | --- | --- |\n");
    for (name, mode, case, pointer) in ROWS.iter().filter(|(name, ..)| is_wanted(name)) {
        let report = reports.iter().find(|report| report.mode == *mode);
        let case = report.and_then(|report| report.cases.iter().find(|found| found.name.starts_with(case)));
        let cells = case.map_or("not measured | |".to_owned(), |case| cells(case, pointer));
        text += &format!("| {name} | {cells} |\n");
    }
    text
}

/// The three cells with Decklog's median, etcd's median and the ratio.
fn cells(case: &Case, pointer: &str) -> String {
    let unit = match pointer {
        RATE => "per s",
        ONCE => &case.unit,
        _ => "us",
    };
    let (etcd, decklog) = case.sides(pointer);
    // Both sides get the same unit, so that they compare at a glance.
    let (divisor, unit) = match unit {
        "us" if decklog.median >= 1000.0 => (1000.0, "ms"),
        "us" => (1.0, "µs"),
        other => (1.0, other),
    };
    let [decklog, etcd] = [decklog, etcd].map(|side| figure(side.median / divisor));
    let rounds = if case.decklog.len() == 1 { " (one round)" } else { "" };
    format!("{decklog} {unit} | {etcd} {unit} | {}{rounds}", case.ratios(pointer).text(ratio_text))
}
