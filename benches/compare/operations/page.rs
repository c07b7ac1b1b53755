//! Formats the results of `--operations`, worst first.

use serde_json::Value;

use crate::figures::figure;
use crate::report::{Case, ONCE, Report, number, ratio_text, spread};

const SMALL_CPU: &str = "/small/cpu_us";
const LARGE_CPU: &str = "/large/cpu_us";
const PEAK: &str = "/large/peak_mib";
/// A row grows faster than its job if its growth exceeds that of the job by this factor. Below it, the larger data set
/// may only fit worse into the CPU's caches.
const EXCESS_GROWTH: f64 = 2.0;

pub fn table(report: &Report) -> String {
    let (times, mut rows): (Vec<_>, Vec<_>) =
        report.cases.iter().filter(|case| !case.decklog.is_empty()).partition(|case| case.has(ONCE));
    rows.sort_by(|left, right| worst_ratio(right).total_cmp(&worst_ratio(left)));
    let has_baseline = rows.iter().any(|case| !case.baseline.is_empty());
    let (heading, rule) = if has_baseline { (" vs. baseline |", " --- |") } else { ("", "") };
    let mut text = format!(
        "Rounds: {}. The v2 rows use etcd 3.5. See [the method](README.md#all-operations).\n\n{}\n\n\
         | operation | large size | CPU vs. etcd, small | large | CPU, large | etcd's | growth | peak MiB | etcd's |{heading}\n\
         | --- | --- | --- | --- | --- | --- | --- | --- | --- |{rule}\n",
        report.rounds,
        summary(&rows)
    );
    for case in rows {
        text += &line(case);
        if has_baseline {
            text += &format!(
                " {} |",
                cell(median(&case.decklog, LARGE_CPU) / median(&case.baseline, LARGE_CPU), ratio_text)
            );
        }
        text += "\n";
    }
    for case in times {
        let (etcd, decklog) = case.sides(ONCE);
        text += &format!(
            "\nThe {}, took {} s, and {} s with etcd.\n",
            case.name,
            figure(decklog.median),
            figure(etcd.median)
        );
    }
    text
}

fn summary(rows: &[&Case]) -> String {
    let ratios: Vec<_> =
        rows.iter().filter(|case| !case.etcd.is_empty()).map(|case| worst_ratio(case)).collect();
    let above = |limit| ratios.iter().filter(|ratio| **ratio > limit).count();
    format!(
        "Of {} rows measured beside etcd, {} use more CPU than etcd at either size, and {} more than half as much. The median \
         is {}. Rows whose cost grows faster than the job, shown in bold: {}.",
        ratios.len(),
        above(1.0),
        above(0.5),
        ratio_text(ratios.get(ratios.len() / 2).copied().unwrap_or(f64::NAN)),
        rows.iter().filter(|case| grows_too_fast(case)).count(),
    )
}

fn line(case: &Case) -> String {
    let time = |us: f64| {
        if us < 1000.0 { format!("{} µs", figure(us)) } else { format!("{} ms", figure(us / 1000.0)) }
    };
    let emphasis = if grows_too_fast(case) { "**" } else { "" };
    let cells = [
        case.name.clone(),
        format!("{} {}", figure(number(&case.decklog[0], "/size")), case.unit),
        cell(ratio(case, SMALL_CPU), ratio_text),
        cell(ratio(case, LARGE_CPU), ratio_text),
        cell(median(&case.decklog, LARGE_CPU), time),
        cell(median(&case.etcd, LARGE_CPU), time),
        format!("{emphasis}{:.1}×{emphasis}", growth(case)),
        cell(median(&case.decklog, PEAK).round(), figure),
        cell(median(&case.etcd, PEAK).round(), figure),
    ];
    format!("| {} |", cells.join(" | "))
}

/// Leaves the cell empty for a server that did not run the row.
fn cell(value: f64, format: impl Fn(f64) -> String) -> String {
    if value.is_nan() { String::new() } else { format(value) }
}

fn median(samples: &[Value], pointer: &str) -> f64 {
    spread(samples, pointer).median
}

fn ratio(case: &Case, pointer: &str) -> f64 {
    case.ratios(pointer).median
}

/// Is 0 for a row that etcd did not run, because `max` ignores NaN.
fn worst_ratio(case: &Case) -> f64 {
    ratio(case, SMALL_CPU).max(ratio(case, LARGE_CPU)).max(0.0)
}

fn growth(case: &Case) -> f64 {
    median(&case.decklog, LARGE_CPU) / median(&case.decklog, SMALL_CPU)
}

fn grows_too_fast(case: &Case) -> bool {
    growth(case) > EXCESS_GROWTH * number(&case.decklog[0], "/job_growth")
}
