//! Tests for comparing instruction counts with a baseline.

use super::*;

const FILE: &str =
    "# of the hot paths\ncompiler rustc 1.90.0 (of some day)\napply-put    1000\nrange        20\n";

fn counts_of(counts: &[(&str, u64)]) -> Vec<Count> {
    counts
        .iter()
        .map(|(case, instructions)| Count { case: (*case).to_owned(), instructions: *instructions })
        .collect()
}

fn verdict(counts: &[(&str, u64)]) -> Verdict {
    Baseline::parse(FILE).expect("the baseline is valid").compare(&counts_of(counts))
}

/// Returns the report line for `case` that contains `word`, and panics if there is none.
fn line<'a>(verdict: &'a Verdict, case: &str, word: &str) -> &'a str {
    let found = verdict.lines.iter().find(|line| line.starts_with(case) && line.contains(word));
    found.unwrap_or_else(|| panic!("no line of {case} contains {word}: {:#?}", verdict.lines))
}

#[test]
fn a_case_ten_percent_above_the_baseline_fails() {
    let verdict = verdict(&[("apply-put", 1101), ("range", 22)]);
    assert!(verdict.outcome().is_err_and(|reason| reason.starts_with("1 of ") && reason.contains("--write")));
    let line = line(&verdict, "apply-put", "FAILED");
    assert!(line.contains("1101") && line.contains("1000") && line.contains("+10.1 %"), "{line}");
    assert!(!verdict.lines.iter().any(|line| line.starts_with("range") && line.contains("FAILED")));
}

#[test]
fn a_case_ten_percent_below_the_baseline_passes() {
    let verdict = verdict(&[("apply-put", 899), ("range", 18)]);
    assert_eq!(verdict.outcome(), Ok(()));
    line(&verdict, "apply-put", "renew the baseline");
    assert!(!verdict.lines.iter().any(|line| line.starts_with("range") && line.contains("renew")));
}

#[test]
fn a_missing_or_new_case_fails() {
    let verdict = verdict(&[("apply-put", 1000), ("watch", 5)]);
    assert_eq!(verdict.failures, 2);
    line(&verdict, "watch", "FAILED");
    line(&verdict, "range", "FAILED");
}

/// Reading a page of keys must not cost more in a larger store or at an older revision, even if each benchmark case
/// matches its baseline.
#[test]
fn store_size_and_revision_do_not_change_page_cost() {
    let (small, large, older) = ("range-page-of-1000", "range-page-of-101000", "range-older-page-of-101000");
    for (first, second) in [(small, large), (large, older)] {
        for (count, failures) in [(1100, 0), (1101, 1)] {
            let counts = counts_of(&[(first, 1000), (second, count)]);
            let verdict = Baseline { compiler: String::new(), counts: counts.clone() }.compare(&counts);
            assert_eq!(verdict.failures, failures, "{:#?}", verdict.lines);
        }
    }
}

#[test]
fn a_written_baseline_can_be_parsed() {
    let baseline = Baseline {
        compiler: "rustc 1.90.0 (of some day)".to_owned(),
        counts: counts_of(&[("a", 1), ("b", u64::MAX)]),
    };
    assert_eq!(Baseline::parse(&baseline.text()), Ok(baseline));
}

#[test]
fn an_invalid_baseline_is_refused() {
    for text in ["apply-put", "apply-put many", "apply-put 1\napply-put 1", "apply-put -1"] {
        assert!(Baseline::parse(text).is_err(), "accepted as a baseline: {text}");
    }
}

/// An overflow would make a large count pass as a small one.
#[test]
fn huge_counts_do_not_overflow() {
    let huge = Baseline { compiler: String::new(), counts: counts_of(&[("a", u64::MAX / 2), ("b", 0)]) };
    assert_eq!(huge.compare(&counts_of(&[("a", u64::MAX), ("b", 1)])).failures, 2);
}
