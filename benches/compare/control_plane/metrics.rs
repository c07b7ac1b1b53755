//! The increase of counters and histograms between two scrapes.

use decklog::internal::telemetry::{Scrape, Series};

pub struct Metrics {
    pub before: Scrape,
    pub after: Scrape,
}

impl Metrics {
    /// Returns the increase of the series of metric `name` that have a label with the value `label`, or of all its
    /// series if `label` is empty.
    pub fn sum(&self, name: &str, label: &str) -> f64 {
        self.increase(name, |series| label.is_empty() || series.labels.values().any(|value| value == label))
    }

    pub fn mean(&self, histogram: &str) -> f64 {
        self.sum(&format!("{histogram}_sum"), "") / self.sum(&format!("{histogram}_count"), "")
    }

    /// A quantile over all series of a histogram. Like Prometheus, it assumes an even spread within a bucket.
    pub fn quantile(&self, histogram: &str, quantile: f64) -> f64 {
        let name = format!("{histogram}_bucket");
        let bound = |series: &Series| series.label("le")?.parse::<f64>().ok();
        let mut bounds: Vec<_> = self.after.series(&name).filter_map(bound).collect();
        bounds.sort_by(f64::total_cmp);
        bounds.dedup();
        let rank = quantile * self.sum(&format!("{histogram}_count"), "");
        let (mut lower, mut below) = (0.0, 0.0);
        for upper in bounds {
            let count = self.increase(&name, |series| bound(series) == Some(upper));
            if count >= rank {
                return lower + (upper - lower) * (rank - below) / (count - below);
            }
            (lower, below) = (upper, count);
        }
        f64::NAN
    }

    fn increase(&self, name: &str, is_wanted: impl Fn(&Series) -> bool) -> f64 {
        let total = |scrape: &Scrape| -> f64 {
            scrape.series(name).filter(|series| is_wanted(series)).map(|series| series.value).sum()
        };
        total(&self.after) - total(&self.before)
    }
}
