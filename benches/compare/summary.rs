//! The ratios that README.md and docs/performance.md show.

use crate::report::{CPU, Case, MEASURES, Mode, ONCE, P99, Report, ratio_text};

const HEAD: &str = "| | Decklog / etcd | etcd |\n| --- | --- | --- |\n";
const P50: &str = "/latency_us/p50";

/// The name of a row, its report, the beginning of its case's name, and the JSON pointer to its figure.
const ROWS: &[(&str, Mode, &str, &str)] = &[
    ("Kubernetes, 5000 nodes, CPU", Mode::Kubernetes, "5000 nodes, CPU", ONCE),
    ("Kubernetes, 5000 nodes, memory", Mode::Kubernetes, "5000 nodes, resident", ONCE),
    (
        "Kubernetes, 5000 nodes, write p99 between compactions",
        Mode::Kubernetes,
        "5000 nodes, p99 of writes between",
        ONCE,
    ),
    (
        "Kubernetes, 5000 nodes, write p99 in compactions",
        Mode::Kubernetes,
        "5000 nodes, p99 of writes in",
        ONCE,
    ),
    ("put, 1000 clients, CPU", Mode::OneMember, "put, 1000 clients", CPU),
    ("put, one client, CPU", Mode::OneMember, "put, 1 client", CPU),
    ("txn-put, 1000 clients, CPU", Mode::OneMember, "txn-put, 1000 clients", CPU),
    ("linearizable get, 1000 clients, CPU", Mode::OneMember, "range, linearizable, 1000 clients", CPU),
    ("serializable get, 1000 clients, CPU", Mode::OneMember, "range, serializable, 1000 clients", CPU),
    ("lease keep-alive, 1000 clients, CPU", Mode::OneMember, "lease keep-alive, 1000", CPU),
    ("range of 10 000 keys, CPU", Mode::OneMember, "range of 10 000 keys", CPU),
    (
        "watch fan-out, 1000 watchers on 10 streams, CPU per event",
        Mode::OneMember,
        "watch fan-out, 1000",
        CPU,
    ),
    ("watch burst of tiny values, CPU per event", Mode::OneMember, "watch burst", CPU),
    ("10 000 watchers on distinct keys, CPU per put", Mode::OneMember, "put to 10 000 watched keys", CPU),
    ("put p99, 1000 clients", Mode::OneMember, "put, 1000 clients", P99),
    ("put p50, one client", Mode::OneMember, "put, 1 client", P50),
    ("three members, put, 1000 clients, CPU of all", Mode::ThreeMembers, "put, 1000 clients, to all", CPU),
    ("three members, linearizable get, CPU of all", Mode::ThreeMembers, "range, linearizable", CPU),
    ("leader killed, next accepted write", Mode::ThreeMembers, "leader killed", ONCE),
    ("resident memory, full store", Mode::Store, "resident memory", ONCE),
    (
        "restart to the first linearizable read, CPU",
        Mode::Store,
        "restart to the first linearizable read, CPU",
        ONCE,
    ),
    ("data folder on disk, full store", Mode::Store, "data folder", ONCE),
    ("Kubernetes, 1000 nodes, CPU", Mode::Kubernetes, "1000 nodes in steady state, CPU", ONCE),
    (
        "Kubernetes, 1000 nodes, three members with TLS, CPU of all",
        Mode::Kubernetes,
        "1000 nodes on three",
        ONCE,
    ),
    ("Kubernetes, 1000 nodes, memory", Mode::Kubernetes, "1000 nodes in steady state, resident", ONCE),
    ("Kubernetes, 100 puts a second, bytes written", Mode::Kubernetes, "100 puts", ONCE),
    ("Kubernetes, list of 200 000 pods, CPU", Mode::Kubernetes, "list of", ONCE),
    ("Kubernetes, write to event, p99", Mode::Kubernetes, "write to event", ONCE),
    ("Kubernetes, event for 1000 watchers, 64 puts in flight, CPU", Mode::Kubernetes, "event for 1000", ONCE),
    ("new member in sync, time", Mode::ThreeMembers, "new member", ONCE),
];

/// The rows in the README.
const HEADLINES: [&str; 7] = [
    "Kubernetes, 5000 nodes, CPU",
    "Kubernetes, 5000 nodes, memory",
    "Kubernetes, 5000 nodes, write p99 between compactions",
    "put, 1000 clients, CPU",
    "linearizable get, 1000 clients, CPU",
    "put p99, 1000 clients",
    "leader killed, next accepted write",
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
        let figure = figure(report, case, pointer);
        format!("| the weakest of all: {name}{measure} ([{page}](benches/results/{page}.md)) | {figure} |\n")
    });
    let floods = reports
        .iter()
        .find(|report| report.mode == Mode::Floods)
        .map_or(String::new(), crate::floods::headline);
    format!("{HEAD}{}{weakest}{floods}", rows(reports, |name| HEADLINES.contains(&name)))
}

/// The table for docs/performance.md, below the dates and machines of its figures.
pub fn table(reports: &[Report]) -> String {
    let used = reports.iter().filter(|report| ROWS.iter().any(|(_, mode, ..)| *mode == report.mode));
    let sources: String =
        used.map(|report| format!("- {}: {}.\n", report.title(), report.measured)).collect();
    format!("{sources}\n{HEAD}{}", rows(reports, |_| true))
}

fn rows(reports: &[Report], is_wanted: impl Fn(&str) -> bool) -> String {
    let mut text = String::new();
    for (name, mode, case, pointer) in ROWS.iter().filter(|(name, ..)| is_wanted(name)) {
        let figure = reports.iter().find(|report| report.mode == *mode).and_then(|report| {
            Some(figure(report, report.cases.iter().find(|found| found.name.starts_with(case))?, pointer))
        });
        let figure = figure.unwrap_or_else(|| "not measured |".to_owned());
        text += &format!("| {name} | {figure} |\n");
    }
    text
}

/// The two cells with the ratio and the version of etcd.
fn figure(report: &Report, case: &Case, pointer: &str) -> String {
    let rounds = if case.decklog.len() == 1 { " (one round)" } else { "" };
    format!("{}{rounds} | {}", case.ratios(pointer).text(ratio_text), report.etcd_version)
}
