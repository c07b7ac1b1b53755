//! Formats results as Markdown tables.

use crate::report::{self, CPU, Case, MEASURES, Mode, ONCE, Report, Spread, ratio_text};

const RATIOS: &str = "Each ratio is Decklog's cost divided by etcd's: lower is better.";
const STORE_METHOD: &str = "100 clients put each key once. Memory is the resident memory of the idle server. For etcd \
                            it includes the mapped part of the database file. Each of the ten reading clients has its own connection. \
                            Finally, 5 % of the keys are overwritten at random before each of four compactions.";
const BUSY_METHOD: &str = "100 000 keys of 500 bytes are written twice. Then two busy loops run on each core, and \
                           clients put 500 times a second. Each put has a scheduled start, and its latency counts from then. \
                           Each round has ten samples of the snapshot and of the login, and their rows cover all samples.";
const LIMITS_METHOD: &str = "- Each put has a scheduled start, and its latency counts from then. So a stall counts for all puts that it delays.
- Puts \"during\" an activity are compared with the same puts alone, right after it and for the same time.
- The disk probe writes and syncs a page of 4 KiB every 5 ms on the same disk.
- CPU steal is the share of the cores that the host takes from the virtual machine. Puts are measured again for up to two minutes until it is below 0.3 %.";

/// A case in table and chart, with the ratio and both sides of each measure.
pub struct Row {
    pub name: String,
    unit: String,
    /// Decklog's cost divided by etcd's. Not finite if not measured.
    pub ratios: Vec<Spread>,
    sides: Vec<(Spread, Spread)>,
}

impl Row {
    fn of(case: &Case) -> Self {
        let ratios = MEASURES.map(|(_, pointer)| case.ratios(pointer));
        let sides = MEASURES.map(|(_, pointer)| case.sides(pointer));
        Self { name: case.name.clone(), unit: case.unit.clone(), ratios: ratios.into(), sides: sides.into() }
    }

    fn is_once(&self) -> bool {
        !self.unit.is_empty()
    }
}

/// The cases that have a ratio.
pub fn rows(report: &Report) -> Vec<Row> {
    let rows = report.cases.iter().map(Row::of);
    rows.filter(|row| row.ratios.iter().any(|ratio| ratio.median.is_finite())).collect()
}

pub fn of(report: &Report) -> String {
    let rows = rows(report);
    let tables = match report.mode {
        Mode::Limits | Mode::LimitsInMemory => limits(report),
        Mode::Floods => crate::floods::table(report),
        Mode::Store | Mode::BusyHost => {
            let method = if report.mode == Mode::Store { STORE_METHOD } else { BUSY_METHOD };
            format!("{}. {RATIOS}\n\n{method}\n", rounds(report, "")) + &once(&rows)
        }
        Mode::ControlPlane => {
            format!("{}. {RATIOS}\n", rounds(report, "")) + &crate::control_plane::table(report, &once(&rows))
        }
        Mode::Kubernetes => {
            format!(
                "{}. Each load has fresh servers. {RATIOS}\n\n{}\n",
                rounds(report, ""),
                crate::kubernetes::METHOD
            ) + &once(&rows)
        }
        Mode::OneMember | Mode::ThreeMembers => loads(report, &rows) + &once(&rows) + &starts(report),
    };
    format!("Measured: {}. {tables}{}", report.measured, floor(report))
}

/// Says what the figures of a table are. `length` describes a round.
fn rounds(report: &Report, length: &str) -> String {
    match report.rounds {
        1 => format!("One round{length}"),
        rounds => format!("Median of {rounds} rounds{length} (smallest to largest)"),
    }
}

fn loads(report: &Report, rows: &[Row]) -> String {
    let mut text = format!(
        "{}. {RATIOS}\n\n\
         | case | time per operation | etcd, Decklog per s | p99 | etcd, Decklog us | CPU per operation | etcd, Decklog us |\n\
         | --- | --- | --- | --- | --- | --- | --- |\n",
        rounds(report, &format!(" of {} s", report.seconds))
    );
    for row in rows.iter().filter(|row| !row.is_once()) {
        text += &format!("| {} ", row.name);
        for (spread, (etcd, decklog)) in row.ratios.iter().zip(&row.sides).take(3) {
            // Some cases have no latency.
            if spread.median.is_finite() {
                let Spread { median, low, high } = spread;
                let (etcd, decklog) = (figure(etcd.median), figure(decklog.median));
                text += &format!("| **{median:.2}** ({low:.2} to {high:.2}) | {etcd}, {decklog} ");
            } else {
                text += "| | ";
            }
        }
        text += "|\n";
    }
    text
}

/// The table of the cases that happen once.
fn once(rows: &[Row]) -> String {
    let rows: Vec<_> = rows.iter().filter(|row| row.is_once()).collect();
    if rows.is_empty() {
        return String::new();
    }
    let mut text =
        String::from("\n| once | Decklog / etcd | | etcd | Decklog |\n| --- | --- | --- | --- | --- |\n");
    for row in rows {
        if let (Some(ratio), Some((etcd, decklog))) = (row.ratios.last(), row.sides.last()) {
            let (etcd, decklog) = (etcd.text(figure), decklog.text(figure));
            let ratio = ratio_text(ratio.median);
            text += &format!("| {} | **{ratio}** | {} | {etcd} | {decklog} |\n", row.name, row.unit);
        }
    }
    text
}

/// The CPU of the cases that the floor has carried, too.
fn floor(report: &Report) -> String {
    let rows = report.cases.iter().filter(|case| !case.floor.is_empty()).map(|case| {
        let (pointer, unit) = if case.unit.is_empty() { (CPU, "us") } else { (ONCE, case.unit.as_str()) };
        let cpu = Spread::of(case.floor.iter().map(|result| report::number(result, pointer))).text(figure);
        let of_etcd = report::ratios(&case.floor, &case.etcd, pointer).text(ratio_text);
        let times = report::ratios(&case.decklog, &case.floor, pointer).text(ratio_text);
        format!("| {} | {cpu} {unit} | {of_etcd} | {times} |\n", case.name)
    });
    let rows: String = rows.collect();
    if rows.is_empty() {
        return rows;
    }
    format!(
        "\n[The floor](README.md#the-floor) ran in the same rounds, as a plain build.\n\n\
         | case | CPU of the floor | floor / etcd | Decklog / floor |\n| --- | --- | --- | --- |\n{rows}"
    )
}

/// The table of Decklog's own limits.
fn limits(report: &Report) -> String {
    let mut text = format!(
        "{}; an open loop has {} puts per second.\n\n{LIMITS_METHOD}\n\n\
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

fn starts(report: &Report) -> String {
    let start = |pick: fn(&Case) -> &Vec<serde_json::Value>| {
        let values = report.cases.iter().flat_map(|case| pick(case).iter());
        Spread::of(values.filter_map(|value| value["start_ms"].as_f64())).median
    };
    let (etcd, decklog) = (start(|case| &case.etcd), start(|case| &case.decklog));
    if !etcd.is_finite() {
        return String::new();
    }
    let label = match report.mode {
        Mode::ThreeMembers => "Start of 3 members on empty directories until all serve",
        _ => "Start on an empty directory until it serves",
    };
    format!("\n{label}: etcd {etcd:.0} ms, Decklog {decklog:.0} ms (median).\n")
}

pub fn figure(number: f64) -> String {
    if number >= 100.0 { format!("{number:.0}") } else { format!("{number:.1}") }
}
