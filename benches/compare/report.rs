//! Writes the results: figures, table and chart in benches/results, and short tables in README.md and
//! docs/performance.md.

use serde_json::{Value, json};

use crate::servers::Kind;
use crate::{chart, summary, table};

const ROOT: &str = env!("CARGO_MANIFEST_DIR");

/// The compared measures: the name, and the JSON pointer in a result.
pub const MEASURES: [(&str, &str); 4] =
    [("throughput", RATE), ("p99 latency", P99), ("CPU per operation", CPU), ("other", ONCE)];
pub const RATE: &str = "/operations_per_second";
pub const P50: &str = "/latency_us/p50";
pub const P99: &str = "/latency_us/p99";
pub const CPU: &str = "/server_cpu_us_per_operation";
/// The JSON pointer for a case that yields a single figure, such as a duration or a size, and has no throughput.
pub const ONCE: &str = "/once";

/// The group of cases that one run measures.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    OneMember,
    ThreeMembers,
    Operations,
    Store,
    Overwrites,
    LowRate,
    ControlPlane,
    Kubernetes,
    BusyHost,
    Floods,
    Limits,
    /// The limits that a slow disk would dominate, measured in memory.
    LimitsInMemory,
}

impl Mode {
    const ALL: [Self; 12] = [
        Self::OneMember,
        Self::ThreeMembers,
        Self::Operations,
        Self::Store,
        Self::Overwrites,
        Self::LowRate,
        Self::ControlPlane,
        Self::Kubernetes,
        Self::BusyHost,
        Self::Floods,
        Self::Limits,
        Self::LimitsInMemory,
    ];

    /// Returns the name of the mode's files in benches/results, without the extension.
    pub fn name(self) -> &'static str {
        match self {
            Self::OneMember => "one-member",
            Self::ThreeMembers => "three-members",
            Self::Operations => "operations",
            Self::Store => "full-store",
            Self::Overwrites => "overwrites",
            Self::LowRate => "low-rate",
            Self::ControlPlane => "control-plane",
            Self::Kubernetes => "kubernetes",
            Self::BusyHost => "busy-host",
            Self::Floods => "floods",
            Self::Limits => "limits",
            Self::LimitsInMemory => "limits-in-memory",
        }
    }

    fn path(self, extension: &str) -> String {
        format!("{ROOT}/benches/results/{}.{extension}", self.name())
    }

    fn title(self) -> &'static str {
        match self {
            Self::OneMember => "One member compared with etcd",
            Self::ThreeMembers => "Three members compared with etcd",
            Self::Operations => "All operations compared with etcd",
            Self::Store => "A full store compared with etcd",
            Self::Overwrites => "Scattered overwrites compared with etcd",
            Self::LowRate => "Low request rates compared with etcd",
            Self::ControlPlane => "A real Kubernetes control plane, compared with etcd",
            Self::Kubernetes => "A synthetic Kubernetes load, compared with etcd",
            Self::BusyHost => "Long-running operations on a busy host, compared with etcd",
            Self::Floods => "Overload from one client, compared with etcd",
            Self::Limits => "Limits of Decklog, on a disk",
            Self::LimitsInMemory => "Limits of Decklog, in memory",
        }
    }
}

/// The results of a case by round.
#[derive(Default)]
pub struct Case {
    pub name: String,
    pub arguments: Vec<String>,
    /// The unit of a case with a single figure (`ONCE`). Empty for a case that runs a load.
    pub unit: String,
    pub etcd: Vec<Value>,
    pub decklog: Vec<Value>,
    /// Empty without `--baseline`.
    pub baseline: Vec<Value>,
    /// The results of the minimal server. Empty if it does not run this load.
    pub floor: Vec<Value>,
}

impl Case {
    /// Creates a case that runs the load tool with `arguments`.
    pub fn new(name: &str, arguments: &[&str]) -> Self {
        let arguments = arguments.iter().map(ToString::to_string).collect();
        Self { name: name.to_owned(), arguments, ..Self::default() }
    }

    /// Creates a case that yields a single figure in `unit`.
    pub fn once(name: &str, unit: &str) -> Self {
        Self { name: name.to_owned(), unit: unit.to_owned(), ..Self::default() }
    }

    /// Returns the case called `name`. If it is missing, adds it as a case with a single figure.
    pub fn named<'a>(cases: &'a mut Vec<Self>, name: &str, unit: &str) -> &'a mut Self {
        let index = cases.iter().position(|case| case.name == name).unwrap_or_else(|| {
            cases.push(Self::once(name, unit));
            cases.len() - 1
        });
        &mut cases[index]
    }

    pub fn add(&mut self, kind: Kind, result: Value) {
        match kind {
            Kind::Etcd => self.etcd.push(result),
            Kind::Decklog => self.decklog.push(result),
            Kind::Baseline => self.baseline.push(result),
            Kind::Floor => self.floor.push(result),
        }
    }

    /// The spread of a measure for etcd and for Decklog.
    pub fn sides(&self, pointer: &str) -> (Spread, Spread) {
        (spread(&self.etcd, pointer), spread(&self.decklog, pointer))
    }

    /// Decklog's cost divided by etcd's.
    pub fn ratios(&self, pointer: &str) -> Spread {
        ratios(&self.decklog, &self.etcd, pointer)
    }

    /// Whether a sample lacks a figure, which would silently remove its row. JSON stores NaN as null.
    pub fn lacks_figure(&self) -> bool {
        let mut samples = [&self.etcd, &self.decklog, &self.baseline, &self.floor].into_iter().flatten();
        samples.any(|sample| match self.arguments.is_empty() {
            true => sample.pointer(ONCE).is_some_and(Value::is_null),
            false => number(sample, RATE).is_nan() || number(sample, CPU).is_nan(),
        })
    }

    /// Whether both servers have this measure.
    pub fn has(&self, pointer: &str) -> bool {
        self.ratios(pointer).median.is_finite()
    }
}

pub fn spread(samples: &[Value], pointer: &str) -> Spread {
    Spread::of(samples.iter().map(|sample| number(sample, pointer)))
}

/// Returns one server's median cost divided by another's. The range is that of the sample-by-sample ratios, so it shows
/// the noise of both servers.
pub fn ratios(samples: &[Value], others: &[Value], pointer: &str) -> Spread {
    let median = cost_ratio(spread(samples, pointer).median, spread(others, pointer).median, pointer);
    Spread { median, ..Spread::of(paired_ratios(samples, others, pointer).into_iter()) }
}

/// The costs of one server divided by those of another, sample by sample.
pub fn paired_ratios(samples: &[Value], others: &[Value], pointer: &str) -> Vec<f64> {
    let ratio = |(sample, other)| cost_ratio(number(sample, pointer), number(other, pointer), pointer);
    samples.iter().zip(others).map(ratio).collect()
}

fn cost_ratio(figure: f64, other: f64, pointer: &str) -> f64 {
    if pointer == RATE { other / figure } else { figure / other }
}

/// The median with the smallest and the largest value.
#[derive(Clone, Copy)]
pub struct Spread {
    pub median: f64,
    pub low: f64,
    pub high: f64,
}

impl Spread {
    pub fn of(values: impl Iterator<Item = f64>) -> Self {
        let mut values: Vec<f64> = values.collect();
        values.sort_by(f64::total_cmp);
        let at = |index: usize| values.get(index).copied().unwrap_or(f64::NAN);
        let last = values.len().saturating_sub(1);
        // An even number of values has two middle ones. Their mean is the median.
        let median = f64::midpoint(at(last / 2), at(last.div_ceil(2)));
        Self { median, low: at(0), high: at(last) }
    }

    pub fn text(self, figure: impl Fn(f64) -> String) -> String {
        let (median, low, high) = (figure(self.median), figure(self.low), figure(self.high));
        if low == high { median } else { format!("{median} ({low} to {high})") }
    }
}

/// Formats a ratio with at least one digit that is not 0.
pub fn ratio_text(ratio: f64) -> String {
    if ratio < 0.01 { format!("{ratio:.3}") } else { format!("{ratio:.2}") }
}

pub fn number(value: &Value, pointer: &str) -> f64 {
    value.pointer(pointer).and_then(Value::as_f64).unwrap_or(f64::NAN)
}

/// The result of a run.
pub struct Report {
    pub mode: Mode,
    pub rounds: usize,
    pub seconds: f64,
    /// Puts per second in an open loop.
    pub rate: f64,
    /// The date and the machine.
    pub measured: String,
    /// A warning that applies only to this run. Empty if there is none.
    pub caveat: String,
    pub etcd_version: String,
    pub cases: Vec<Case>,
}

impl Report {
    /// Reads the last results.
    ///
    /// # Errors
    /// The file is missing or incomplete.
    pub fn read(mode: Mode) -> Result<Self, String> {
        let path = mode.path("json");
        let text = std::fs::read_to_string(&path).map_err(|error| format!("{path}: {error}"))?;
        let whole: Value = serde_json::from_str(&text).map_err(|error| format!("{path}: {error}"))?;
        let list = |value: &Value| value.as_array().cloned().unwrap_or_default();
        let word = |value: &Value| value.as_str().unwrap_or_default().to_owned();
        let cases = list(&whole["cases"]);
        let cases = cases.iter().map(|case| Case {
            name: word(&case["case"]),
            arguments: list(&case["arguments"]).iter().map(word).collect(),
            unit: word(&case["unit"]),
            etcd: list(&case["etcd"]),
            decklog: list(&case["decklog"]),
            baseline: list(&case["baseline"]),
            floor: list(&case["floor"]),
        });
        let field = |name: &str| whole[name].as_f64().ok_or_else(|| format!("{path} has no {name}"));
        Ok(Self {
            mode,
            rounds: field("rounds")? as usize,
            seconds: field("seconds")?,
            rate: field("rate")?,
            measured: word(&whole["measured"]),
            caveat: word(&whole["note"]),
            etcd_version: word(&whole["etcd_version"]),
            cases: cases.collect(),
        })
    }

    /// Writes figures, table and chart into benches/results.
    ///
    /// # Errors
    /// A file cannot be written.
    pub fn write(&self) -> Result<(), String> {
        write(&self.mode.path("json"), &self.json())?;
        self.draw()
    }

    /// Saves the figures in a new file in the build directory, and returns its path.
    ///
    /// # Errors
    /// The file cannot be written.
    pub fn save(&self) -> Result<String, String> {
        let directory = concat!(env!("CARGO_TARGET_TMPDIR"), "/compare");
        std::fs::create_dir_all(directory).map_err(|error| format!("{directory}: {error}"))?;
        let path =
            format!("{directory}/{}-{}.json", self.mode.name(), jiff::Timestamp::now().strftime("%F-%H%M%S"));
        write(&path, &self.json())?;
        Ok(path)
    }

    fn json(&self) -> String {
        let cases = self.cases.iter().map(|case| {
            json!({
                "case": case.name, "arguments": case.arguments, "unit": case.unit,
                "etcd": case.etcd, "decklog": case.decklog, "baseline": case.baseline, "floor": case.floor,
            })
        });
        let cases: Vec<Value> = cases.collect();
        let whole = json!({
            "measured": self.measured, "rounds": self.rounds, "seconds": self.seconds, "rate": self.rate,
            "etcd_version": self.etcd_version, "note": self.caveat, "cases": cases,
        });
        format!("{whole:#}\n")
    }

    /// Returns the page title, which includes the etcd version if the mode compares with etcd.
    pub fn title(&self) -> String {
        self.mode.title().replace("etcd", &format!("etcd {}", self.etcd_version))
    }

    /// Writes table and chart.
    fn draw(&self) -> Result<(), String> {
        let table = format!("# {}\n\n{}", self.title(), table::of(self));
        write(&self.mode.path("md"), &table)?;
        // No chart for these modes: limits have no etcd results, floods have no ratios, and operations are too many.
        if matches!(self.mode, Mode::Floods | Mode::Operations | Mode::Limits | Mode::LimitsInMemory) {
            return Ok(());
        }
        write(&self.mode.path("svg"), &chart::draw(&self.cases))
    }
}

/// Writes all tables and charts again from the last results.
///
/// # Errors
/// A file cannot be read or written.
pub fn redraw() -> Result<(), String> {
    last_reports()?.iter().try_for_each(Report::draw)?;
    write_summary()
}

/// Writes the tables in README.md and docs/performance.md again from the last results.
///
/// # Errors
/// A document lacks the marker comments for its table, or a file cannot be read or written.
pub fn write_summary() -> Result<(), String> {
    let mut reports = last_reports()?;
    // The tables quote no row of this report, so they must not name its version of etcd.
    reports.retain(|report| report.mode != Mode::Operations);
    write_into(("docs/performance.md", "ratios"), &summary::table(&reports)?)?;
    write_into(("README.md", "ratios"), &summary::headlines(&reports)?)
}

fn last_reports() -> Result<Vec<Report>, String> {
    let modes = Mode::ALL.into_iter().filter(|mode| std::path::Path::new(&mode.path("json")).exists());
    modes.map(Report::read).collect()
}

/// Replaces the text between `<!-- measured: MARKER -->` and `<!-- measured: end -->` in `document` with `table`.
fn write_into((document, marker): (&str, &str), table: &str) -> Result<(), String> {
    let path = format!("{ROOT}/{document}");
    let text = std::fs::read_to_string(&path).map_err(|error| format!("{path}: {error}"))?;
    let (begin, end) = (format!("<!-- measured: {marker} -->\n"), "<!-- measured: end -->");
    let (before, rest) = text.split_once(&begin).ok_or_else(|| format!("{path} has no {begin}"))?;
    let (_, after) = rest.split_once(end).ok_or_else(|| format!("{path} has no {end}"))?;
    write(&path, &format!("{before}{begin}\n{table}\n{end}{after}"))
}

fn write(path: &str, text: &str) -> Result<(), String> {
    std::fs::write(path, text).map_err(|error| format!("{path}: {error}"))
}
