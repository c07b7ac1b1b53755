//! Formats figures with their units, and describes the difference between two servers in words.

use crate::report::{Case, ONCE, RATE, Spread, paired_ratios};

/// Medians within this share of each other count as equal.
const MIN_DIFFERENCE: f64 = 0.05;
/// A server is only ahead if it wins this share of the paired samples.
const MIN_WINS: f64 = 0.75;

/// The unit in which a table row is shown. All servers in a row share one unit, so that they are easy to compare.
pub struct Unit {
    divisor: f64,
    suffix: String,
}

impl Unit {
    /// Chooses the unit for one measure of a case. CPU time per period, such as "ms per s" or "s per 150 s", is shown
    /// in cores.
    pub fn of(case: &Case, pointer: &str) -> Self {
        let stored = match pointer {
            RATE => "per s",
            ONCE => &case.unit,
            _ => "us",
        };
        let (etcd, decklog) = case.sides(pointer);
        let is_large = etcd.median.min(decklog.median) >= 1000.0;
        let one_core =
            stored.split_once(" per ").and_then(|(time, period)| Some(seconds(period)? / seconds(time)?));
        let (divisor, name) = match (one_core, stored) {
            (Some(one_core), _) => (one_core, "cores"),
            (None, "us") if is_large => (1000.0, "ms"),
            (None, "us") => (1.0, "µs"),
            (None, other) => (1.0, other),
        };
        Self { divisor, suffix: format!(" {name}").replace(" per s", "/s") }
    }

    pub fn median(&self, spread: Spread) -> String {
        figure(spread.median / self.divisor) + &self.suffix
    }

    pub fn with_range(&self, spread: Spread) -> String {
        let [low, high] = [spread.low, spread.high].map(|end| figure(end / self.divisor));
        if low == high { self.median(spread) } else { format!("{} ({low} to {high})", self.median(spread)) }
    }
}

/// How Decklog's median differs from etcd's.
pub fn difference(case: &Case, pointer: &str) -> String {
    describe(consistent_ratio(case, pointer), pointer)
}

/// Decklog's median cost divided by etcd's, or 1 if the paired samples disagree about which server is ahead.
pub fn consistent_ratio(case: &Case, pointer: &str) -> f64 {
    let ratio = case.ratios(pointer).median;
    let pairs = paired_ratios(&case.decklog, &case.etcd, pointer);
    let wins = pairs.iter().filter(|pair| (**pair < 1.0) == (ratio < 1.0)).count();
    let is_consistent = wins as f64 >= MIN_WINS * pairs.len() as f64;
    if is_consistent { ratio } else { 1.0 }
}

/// Puts a ratio of costs into words.
pub fn describe(ratio: f64, pointer: &str) -> String {
    if (ratio - 1.0).abs() < MIN_DIFFERENCE {
        "no difference".to_owned()
    } else if pointer == RATE {
        format!("{:.1}× the throughput", ratio.recip())
    } else if ratio > 1.0 {
        format!("{ratio:.1}× as high")
    } else {
        format!("{:.*}% lower", usize::from(ratio < 0.01), 100.0 * (1.0 - ratio))
    }
}

/// A number with at least two significant digits, and commas between thousands.
pub fn figure(number: f64) -> String {
    let decimals = match number {
        _ if number.fract() == 0.0 => 0,
        100.0.. => 0,
        2.0.. => 1,
        0.1.. => 2,
        0.01.. => 3,
        _ => 4,
    };
    let mut text = format!("{number:.decimals$}");
    if decimals == 0 {
        for position in (1..text.len()).rev().skip(2).step_by(3) {
            text.insert(position, ',');
        }
    }
    text
}

fn seconds(time: &str) -> Option<f64> {
    match time {
        "us" => Some(1e-6),
        "ms" => Some(1e-3),
        "s" => Some(1.0),
        _ => time.strip_suffix(" s")?.parse().ok(),
    }
}
