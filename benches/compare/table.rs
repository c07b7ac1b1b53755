//! Formats results as Markdown tables.

use crate::figures::{Unit, difference, figure};
use crate::report::{self, CPU, Case, MEASURES, Mode, ONCE, P50, P99, RATE, Report, Spread, ratio_text};
use crate::{control_plane, floods, kubernetes, low_rate, operations, overwrites};

const STORE_METHOD: &str = "100 clients load the store by writing each key once: by default, a million 24-byte \
                            keys with 256-byte values. Resident memory includes etcd's mapped database file, but not \
                            Decklog's page cache. A restart lasts until the first linearizable read. \
                            Each of the ten listing clients has its own connection.";
const BUSY_METHOD: &str = "100,000 keys with 500-byte values are written twice. Two busy loops then run on each core, while \
                           clients send 500 puts per second. The table shows each operation's duration and the latency of those puts, \
                           measured from their scheduled start. Snapshots and logins are sampled ten times per round.";
const TLS_METHOD: &str = "In the TLS rows, etcd serves gRPC and HTTP on one port, as it does by default. This uses more CPU \
                          than with `--listen-client-http-urls`.";
const LIMITS_METHOD: &str = "- Latency is measured from each put's scheduled start, so a stall counts against every put that it delays.
- Puts \"during\" an activity are compared with the same load alone, run immediately afterwards for the same duration.
- The disk probe writes and fsyncs a 4 KiB page every 5 ms on the same disk.
- CPU steal is the share of CPU time that the host takes from the virtual machine. A measurement is repeated for up to two minutes, until steal is below 0.3%.";

/// The heading and the measure of each table on a page with loads.
const SECTIONS: [(&str, &str); 5] = [
    ("Throughput", RATE),
    ("Median latency", P50),
    ("p99 latency", P99),
    ("CPU per operation", CPU),
    ("Recovery and idle usage", ONCE),
];

pub fn of(report: &Report) -> String {
    let with_method =
        |method: &str| format!("{}.\n\n{method}\n{}", rounds(report, ""), comparison(report, ONCE));
    let tables = match report.mode {
        Mode::Limits | Mode::LimitsInMemory => limits(report),
        Mode::Operations => operations::table(report),
        Mode::Floods => floods::table(report),
        Mode::Store => with_method(STORE_METHOD),
        Mode::Overwrites => with_method(&overwrites::method(report)),
        Mode::LowRate => {
            with_method(&format!("Each rate is measured for {} s. {}", report.seconds, low_rate::METHOD))
        }
        Mode::BusyHost => with_method(BUSY_METHOD),
        Mode::Kubernetes => with_method(&format!("{}\n\n{TLS_METHOD}", kubernetes::METHOD)),
        Mode::ControlPlane => {
            format!("{}.\n{}", rounds(report, ""), control_plane::table(report, &comparison(report, ONCE)))
        }
        Mode::OneMember | Mode::ThreeMembers => loads(report) + &bootstrap_times(report),
    };
    let caveat =
        if report.caveat.is_empty() { String::new() } else { format!("**Note:** {}\n\n", report.caveat) };
    let others =
        if report.mode == Mode::Operations { String::new() } else { floor(report) + &baseline(report) };
    format!("{caveat}Measured: {}. {tables}{}", report.measured, others)
}

/// Describes the rounds behind a table's figures. `length` is the duration of a round, such as " of 20 s", or empty.
fn rounds(report: &Report, length: &str) -> String {
    match report.rounds {
        1 => format!("One round{length}"),
        rounds => format!("Median of {rounds} rounds{length}, with the range in parentheses"),
    }
}

fn loads(report: &Report) -> String {
    let length = format!(" of {} s", report.seconds);
    let mut text = format!("{}. See [the method](README.md#method).\n", rounds(report, &length));
    if report.mode == Mode::OneMember {
        text += &format!("\n{TLS_METHOD}\n");
    }
    for (heading, pointer) in SECTIONS {
        text += &with_heading(&format!("\n## {heading}\n"), &comparison(report, pointer));
    }
    text
}

/// Returns `head` followed by `body`, or an empty string if `body` is empty.
fn with_heading(head: &str, body: &str) -> String {
    if body.is_empty() { String::new() } else { format!("{head}{body}") }
}

/// The table of the cases that have this measure.
fn comparison(report: &Report, pointer: &str) -> String {
    let rows = report.cases.iter().filter(|case| case.has(pointer)).map(|case| {
        let (unit, (etcd, decklog)) = (Unit::of(case, pointer), case.sides(pointer));
        let (etcd, decklog) = (unit.with_range(etcd), unit.with_range(decklog));
        format!("| {} | {decklog} | {etcd} | **{}** |\n", case.name, difference(case, pointer))
    });
    with_heading(
        "\n| | Decklog | etcd | Decklog vs. etcd |\n| --- | --- | --- | --- |\n",
        &rows.collect::<String>(),
    )
}

/// Formats the comparison with the baseline build. It shows exact ratios, because two builds often differ by only a few
/// percent.
fn baseline(report: &Report) -> String {
    let mut rows = String::new();
    for case in report.cases.iter().filter(|case| !case.baseline.is_empty()) {
        for (measure, pointer) in MEASURES.into_iter().filter(|(_, pointer)| case.has(pointer)) {
            let name = if pointer == ONCE { case.name.clone() } else { format!("{}, {measure}", case.name) };
            let measured = Unit::of(case, pointer).with_range(report::spread(&case.baseline, pointer));
            let pairs =
                [(&case.baseline, &case.etcd), (&case.decklog, &case.etcd), (&case.decklog, &case.baseline)];
            let ratios = pairs.map(|(one, other)| report::ratios(one, other, pointer).text(ratio_text));
            rows += &format!("| {name} | {measured} | {} |\n", ratios.join(" | "));
        }
    }
    let head = "\n## Compared with the baseline\n\nRatios compare costs, so lower is better. The cost for throughput is time per operation.\n\n\
                | | baseline | baseline / etcd | Decklog / etcd | Decklog / baseline |\n| --- | --- | --- | --- | --- |\n";
    with_heading(head, &rows)
}

/// Formats the CPU comparison for the cases that also ran on the minimal server.
fn floor(report: &Report) -> String {
    let rows = report.cases.iter().filter(|case| !case.floor.is_empty()).map(|case| {
        let pointer = if case.unit.is_empty() { CPU } else { ONCE };
        let cpu = Unit::of(case, pointer).with_range(report::spread(&case.floor, pointer));
        let [decklog, etcd] = [&case.decklog, &case.etcd]
            .map(|side| ratio_text(report::ratios(side, &case.floor, pointer).median));
        format!("| {} | {cpu} | {decklog}× as much | {etcd}× as much |\n", case.name)
    });
    let head = "\n## CPU compared with a minimal server\n\n\
                [The minimal server](README.md#the-minimal-server) ran in the same rounds.\n\n\
                | | minimal server | Decklog | etcd |\n| --- | --- | --- | --- |\n";
    with_heading(head, &rows.collect::<String>())
}

/// The table of Decklog's own limits.
fn limits(report: &Report) -> String {
    let mut text = format!(
        "{}. Open-loop loads send {} puts per second.\n\n{LIMITS_METHOD}\n\n\
         | | | measured |\n| --- | --- | --- |\n",
        rounds(report, ""),
        report.rate
    );
    for case in &report.cases {
        let (_, measured) = case.sides(ONCE);
        let measured =
            measured.text(|number| if number < 10.0 { format!("{number:.3}") } else { figure(number) });
        text += &format!("| {} | {} | {measured} |\n", case.name, case.unit);
    }
    text
}

fn bootstrap_times(report: &Report) -> String {
    let start = |pick: fn(&Case) -> &Vec<serde_json::Value>| {
        let values = report.cases.iter().flat_map(|case| pick(case).iter());
        Spread::of(values.filter_map(|value| value["start_ms"].as_f64())).median
    };
    let (etcd, decklog) = (start(|case| &case.etcd), start(|case| &case.decklog));
    if !etcd.is_finite() {
        return String::new();
    }
    format!(
        "\n## Bootstrap\n\nA new cluster was healthy after a median of {} ms with Decklog and {} ms with etcd.\n",
        figure(decklog),
        figure(etcd)
    )
}
