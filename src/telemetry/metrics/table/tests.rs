//! Generates docs/metrics.md from the table of metrics, and checks that the file is current.

use super::{MetricTable, UNUSED};

/// The name of a metric, its type in the table, its labels and its help text.
pub(super) type MetricRow = (&'static str, &'static str, &'static [&'static str], &'static str);

const INTRODUCTION: &str = "\
# Metrics

<!-- Generated from src/telemetry/metrics/table.rs by: DECKLOG_WRITE_DOCS=1 cargo test --lib metrics_document -->

`/metrics` exposes etcd's metrics under the same names, so existing dashboards and alerts keep working. This page lists the metrics that Decklog adds.
[deploy/alerts.yaml](../deploy/alerts.yaml) has alerting rules for both, and [Troubleshooting](troubleshooting.md#alerts) explains what to do when one fires.

`etcd_server_proposals_committed_total` and `etcd_server_proposals_applied_total` are raft indexes. Decklog combines concurrent writes into one entry, so they count batches, and their rates are lower than in etcd.
For the write rate, use `etcd_mvcc_put_total` or `grpc_server_handled_total`. Never derive `--bump-revision` from an index, which can be far below the revision.

| metric | type | labels | description |
| --- | --- | --- | --- |
";

const LABELS: &str = "
## Labels

| label | values |
| --- | --- |
| `certificate` | the flag that specifies the certificate |
| `check` | `start`, `periodic` or `compaction`: [when the members compared their data](cluster.md#compare-the-data) |
| `kind` | `live` or `history` for bytes; `read` or `write` for requests |
| `pool` | one of the [memory pools](sizing.md#memory-pools) |
| `prefix` | a child of `--metrics-prefix`. [Without that flag](prefix-quotas.md#api-and-metrics), these metrics are absent |
| `To` | a member ID in hexadecimal |

## etcd metrics that are always zero

These describe bbolt's pages, etcd's snapshot files and its v2 store, which Decklog does not have.

";

fn markdown() -> String {
    let all = MetricTable::ROWS.iter();
    let mut decklog_rows: Vec<&MetricRow> = all.filter(|(name, ..)| name.starts_with("decklog_")).collect();
    decklog_rows.sort();
    let mut text = INTRODUCTION.to_owned();
    for (name, kind, labels, help) in decklog_rows {
        let kind = kind.trim_start_matches("Float").trim_end_matches("Vec").to_lowercase();
        let labels: Vec<String> = labels.iter().map(|label| format!("`{label}`")).collect();
        text += &format!("| `{name}` | {kind} | {} | {help} |\n", labels.join(", "));
    }
    text += LABELS;
    text.extend(UNUSED.iter().map(|(_, name, ..)| format!("- `{name}`\n")));
    text
}

#[test]
fn metrics_document_is_up_to_date() {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/docs/metrics.md");
    if std::env::var_os("DECKLOG_WRITE_DOCS").is_some() {
        std::fs::write(path, markdown()).expect("docs is writable");
    }
    let written = std::fs::read_to_string(path).expect("docs/metrics.md is there");
    assert!(written == markdown(), "write it again: DECKLOG_WRITE_DOCS=1 cargo test --lib metrics_document");
}
