//! Counters and histograms from a page of Prometheus metrics.

use std::collections::BTreeMap;

/// The value of each series, by its name and labels.
pub struct Metrics(BTreeMap<String, f64>);

impl Metrics {
    pub fn parse(text: &str) -> Self {
        let lines = text.lines().filter(|line| !line.starts_with('#'));
        let series = lines.filter_map(|line| {
            let (series, value) = line.rsplit_once(' ')?;
            Some((series.to_owned(), value.parse().ok()?))
        });
        Self(series.collect())
    }

    /// Returns the increase of each series since `before`.
    pub fn since(mut self, before: &Self) -> Self {
        self.0.iter_mut().for_each(|(series, value)| *value -= before.0.get(series).unwrap_or(&0.0));
        self
    }

    /// The labels and the value of each series of a metric.
    fn series<'a>(&'a self, name: &'a str) -> impl Iterator<Item = (&'a str, f64)> {
        let named =
            self.0.iter().filter_map(move |(series, value)| Some((series.strip_prefix(name)?, *value)));
        named.filter(|(labels, _)| labels.is_empty() || labels.starts_with('{'))
    }

    /// Returns the sum of the series of metric `name` whose labels contain `text`.
    pub fn sum(&self, name: &str, text: &str) -> f64 {
        self.series(name).filter(|(labels, _)| labels.contains(text)).fold(0.0, |sum, (_, value)| sum + value)
    }

    pub fn mean(&self, histogram: &str) -> f64 {
        self.sum(&format!("{histogram}_sum"), "") / self.sum(&format!("{histogram}_count"), "")
    }

    /// A quantile over all series of a histogram. Like Prometheus, it assumes an even spread within a bucket.
    pub fn quantile(&self, histogram: &str, quantile: f64) -> f64 {
        let name = format!("{histogram}_bucket");
        let bound = |labels: &str| labels.rsplit_once("le=\"")?.1.split('"').next()?.parse::<f64>().ok();
        let mut buckets: Vec<_> =
            self.series(&name).filter_map(|(labels, count)| Some((bound(labels)?, count))).collect();
        buckets.sort_by(|left, right| left.0.total_cmp(&right.0));
        let rank = quantile * self.sum(&format!("{histogram}_count"), "");
        let (mut lower, mut below) = (0.0, 0.0);
        for same_bound in buckets.chunk_by(|left, right| left.0 == right.0) {
            let (upper, count) = (same_bound[0].0, same_bound.iter().map(|(_, count)| count).sum::<f64>());
            if count >= rank {
                return lower + (upper - lower) * (rank - below) / (count - below);
            }
            (lower, below) = (upper, count);
        }
        f64::NAN
    }
}
