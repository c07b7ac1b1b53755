//! Compares the instruction counts that `benches/guard` measures with the committed baseline. This module is part of
//! the library because a bench target cannot run unit tests.

use std::collections::BTreeMap;

/// The allowed deviation from the baseline. A case that is more expensive by more than this fails, and one that is
/// cheaper by more than this prints a hint. Two runs of the same sources differ by up to 2.4 %, because of hash seeds,
/// memory addresses and the store's threads.
const TOLERANCE_PERCENT: u128 = 10;
/// Pairs of cases in which the second must cost no more than the first, within the tolerance. The second case reads the
/// same page from a store that is 100 times as large, or at an older revision.
const EQUAL_COST_PAIRS: [(&str, &str); 2] =
    [("range-page-of-1000", "range-page-of-101000"), ("range-page-of-101000", "range-older-page-of-101000")];

/// The number of instructions that one operation of a benchmark case executes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Count {
    pub case: String,
    pub instructions: u64,
}

/// The contents of the committed baseline file.
#[derive(Debug, PartialEq, Eq)]
pub struct Baseline {
    /// The output of `rustc --version`.
    pub compiler: String,
    pub counts: Vec<Count>,
}

/// The result of comparing new instruction counts with the baseline.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Verdict {
    /// The text of the comparison with the baseline, with one line for each benchmark case.
    pub lines: Vec<String>,
    /// The number of cases that cost too much, or that are missing from either the baseline or the new counts.
    pub failures: usize,
}

impl Verdict {
    /// # Errors
    /// The number of failed cases, with advice.
    pub fn outcome(&self) -> Result<(), String> {
        match self.failures {
            0 => Ok(()),
            failures => Err(format!(
                "{failures} of the hot paths failed; if this is intended, renew the baseline with `cargo test --bench guard -- \
                 --write` and commit it"
            )),
        }
    }
}

impl Baseline {
    /// # Errors
    /// An invalid line.
    pub fn parse(text: &str) -> Result<Self, String> {
        let mut baseline = Self { compiler: String::new(), counts: Vec::new() };
        for line in text.lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
            let (name, value) =
                line.split_once(' ').ok_or_else(|| format!("invalid line in the baseline: {line}"))?;
            if name == "compiler" {
                value.trim().clone_into(&mut baseline.compiler);
                continue;
            }
            let instructions = value
                .trim()
                .parse()
                .map_err(|error| format!("invalid line in the baseline: {line}: {error}"))?;
            if baseline.counts.iter().any(|count| count.case == name) {
                return Err(format!("the baseline has {name} twice"));
            }
            baseline.counts.push(Count { case: name.to_owned(), instructions });
        }
        Ok(baseline)
    }

    pub fn text(&self) -> String {
        let mut text = format!(
            "# Instructions of one operation, by `cargo test --bench guard -- --write` (docs/internals/testing.md).\ncompiler {}\n",
            self.compiler
        );
        for Count { case, instructions } in &self.counts {
            text += &format!("{case:<24} {instructions}\n");
        }
        text
    }

    pub fn compare(&self, now: &[Count]) -> Verdict {
        let mut verdict = Verdict::default();
        let mut before: BTreeMap<&str, u64> =
            self.counts.iter().map(|count| (count.case.as_str(), count.instructions)).collect();
        for Count { case, instructions } in now {
            let (line, is_failure) = match before.remove(case.as_str()) {
                Some(before) => compare_case(case, before, *instructions),
                None => (
                    format!("{case}: FAILED, {instructions} instructions, but the baseline lacks this case"),
                    true,
                ),
            };
            verdict.lines.push(line);
            verdict.failures += usize::from(is_failure);
        }
        for (case, instructions) in before {
            verdict
                .lines
                .push(format!("{case}: FAILED, baseline {instructions}, but the case no longer exists"));
            verdict.failures += 1;
        }
        let count_of =
            |case: &str| now.iter().find(|count| count.case == case).map(|count| count.instructions);
        for (first, second) in EQUAL_COST_PAIRS {
            if let (Some(first_count), Some(second_count)) = (count_of(first), count_of(second))
                && exceeds_tolerance(second_count, first_count)
            {
                verdict.lines.push(format!(
                    "{second}: FAILED, {second_count} instructions, but {first} takes {first_count}"
                ));
                verdict.failures += 1;
            }
        }
        verdict
    }
}

/// Checks whether the count `now` exceeds `before` by more than the tolerance.
fn exceeds_tolerance(now: u64, before: u64) -> bool {
    u128::from(now) * 100 > u128::from(before) * (100 + TOLERANCE_PERCENT)
}

/// Compares one benchmark case with its baseline. Returns the line to print, and whether the case fails.
fn compare_case(case: &str, before: u64, now: u64) -> (String, bool) {
    let percent = (now as f64 / before as f64 - 1.0) * 100.0;
    let line = format!("{case}: {now} instructions, baseline {before}, {percent:+.1} %");
    if exceeds_tolerance(now, before) {
        (format!("{line}: FAILED, above +{TOLERANCE_PERCENT} %"), true)
    } else if u128::from(now) * 100 < u128::from(before) * (100 - TOLERANCE_PERCENT) {
        (format!("{line}: better; renew the baseline to keep the gain"), false)
    } else {
        (line, false)
    }
}

#[cfg(test)]
mod tests;
