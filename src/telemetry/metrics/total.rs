//! Adds up the metrics of several registries.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use prometheus::proto::{Bucket, Metric, MetricFamily};

/// Merges metrics into one family per name and one metric per label set, both sorted. Gauges are summed too, which is
/// correct because each is set in only one registry.
pub fn total(families: impl Iterator<Item = MetricFamily>) -> Vec<MetricFamily> {
    let mut totals = BTreeMap::new();
    for mut family in families {
        match totals.entry(family.name().to_owned()) {
            Entry::Vacant(slot) => drop(slot.insert(family)),
            Entry::Occupied(mut total) => {
                let total: &mut Vec<Metric> = MetricFamily::mut_metric(total.get_mut());
                for metric in family.take_metric() {
                    match total.binary_search_by(|known| labels(known).cmp(labels(&metric))) {
                        Ok(slot) => add(&mut total[slot], &metric),
                        Err(slot) => total.insert(slot, metric),
                    }
                }
            }
        }
    }
    totals.into_values().collect()
}

fn labels(metric: &Metric) -> impl Iterator<Item = &str> {
    metric.get_label().iter().map(|label| label.value())
}

/// Adds `more` to `total`. Every metric has a counter, a gauge and a histogram value. Those that do not match its type
/// are zero, so all three can be summed.
fn add(total: &mut Metric, more: &Metric) {
    let mut counter = total.get_counter().clone();
    counter.set_value(counter.get_value() + more.get_counter().get_value());
    total.set_counter(counter);
    let mut gauge = total.get_gauge().clone();
    gauge.set_value(gauge.get_value() + more.get_gauge().get_value());
    total.set_gauge(gauge);
    let (mut histogram, more) = (total.get_histogram().clone(), more.get_histogram());
    histogram.set_sample_count(histogram.get_sample_count() + more.get_sample_count());
    histogram.set_sample_sum(histogram.get_sample_sum() + more.get_sample_sum());
    let buckets = histogram.get_bucket().iter().zip(more.get_bucket()).map(|(bucket, more)| {
        let mut total = Bucket::default();
        total.set_upper_bound(bucket.upper_bound());
        total.set_cumulative_count(bucket.cumulative_count() + more.cumulative_count());
        total
    });
    histogram.set_bucket(buckets.collect());
    total.set_histogram(histogram);
}
