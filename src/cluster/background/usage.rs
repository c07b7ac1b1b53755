//! Advances the sliding window of request load, and exports space and load per key prefix as metrics.

use std::collections::BTreeSet;

use prometheus::IntGaugeVec;
use prometheus::core::Collector;
use tokio::time::{MissedTickBehavior, interval};

use crate::base::long_work;
use crate::base::prefix::{self, KeySpan};
use crate::state::mvcc::Reader;
use crate::telemetry::load;
use crate::telemetry::metrics::Metrics;
use crate::wire::usage::Traffic;

/// Maximum number of key prefixes in a metric. All further prefixes are summed under an empty label.
const MAX_PREFIXES: usize = 50;

/// Advances the sliding window of request load until the future is dropped. If `parent` is set, also exports metrics
/// for the key prefixes directly below it.
pub(crate) async fn run(reader: Reader, metrics: Metrics, parent: Option<String>) {
    let mut ticks = interval(load::SLICE);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut last_exported = None;
    loop {
        ticks.tick().await;
        metrics.load().end_slice();
        let Some(parent) = parent.clone() else { continue };
        let (reader, metrics, now) =
            (reader.clone(), metrics.clone(), (reader.revision(), reader.compacted()));
        let has_changed = last_exported.replace(now) != Some(now);
        let export = move || {
            if has_changed {
                export_space(&reader, &metrics, parent.as_bytes());
            }
            export_load(&metrics, parent.as_bytes());
        };
        if let Err(error) = long_work::read(export).await {
            tracing::debug!(%error, "cannot show the prefixes");
        }
    }
}

fn export_space(reader: &Reader, metrics: &Metrics, parent: &[u8]) {
    let space = reader.snapshot().space(parent, &[KeySpan::default()], MAX_PREFIXES);
    let (mut keys, mut bytes) = (Vec::new(), Vec::new());
    for share in space.children.iter().chain(&space.others) {
        let name = prefix::printable(&share.prefix);
        bytes.push((vec![name.clone(), "live".to_owned()], share.live_bytes));
        bytes.push((vec![name.clone(), "history".to_owned()], share.history_bytes));
        keys.push((vec![name], share.keys));
    }
    replace_series(&metrics.prefix_keys, &keys);
    replace_series(&metrics.prefix_bytes, &bytes);
}

fn export_load(metrics: &Metrics, parent: &[u8]) {
    let mut rows = metrics.load().recent().prefixes(parent, |_| true).into_iter();
    let listed = rows
        .by_ref()
        .take(MAX_PREFIXES)
        .map(|row| (prefix::printable(&row.prefix), row.traffic.unwrap_or_default()));
    let (mut listed, mut others): (Vec<_>, _) = (listed.collect(), Traffic::default());
    rows.filter_map(|row| row.traffic).for_each(|traffic| load::add(&mut others, &traffic));
    listed.push((String::new(), others));
    let series = |(name, traffic): (String, Traffic)| {
        [
            (vec![name.clone(), "read".to_owned()], traffic.reads),
            (vec![name, "write".to_owned()], traffic.writes),
        ]
    };
    replace_series(&metrics.prefix_calls, &listed.into_iter().flat_map(series).collect::<Vec<_>>());
}

/// Sets the given series, and then removes the series of all other prefixes. Resetting the gauges first would let a
/// concurrent scrape find no series.
fn replace_series(gauges: &IntGaugeVec, series: &[(Vec<String>, i64)]) {
    series.iter().for_each(|(labels, value)| gauges.with_label_values(labels).set(*value));
    let names: BTreeSet<&str> = series.iter().map(|(labels, _)| labels[0].as_str()).collect();
    for metric in gauges.collect().iter().flat_map(|family| family.get_metric()) {
        let labels: std::collections::HashMap<_, _> =
            metric.get_label().iter().map(|label| (label.name(), label.value())).collect();
        if !names.contains(labels["prefix"]) {
            // Removal cannot fail, because the series was just collected.
            drop(gauges.remove(&labels));
        }
    }
}
