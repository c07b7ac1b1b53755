//! Counts the events in randomized runs, so that a test can fail if a case that it should cover never occurred.

use std::collections::BTreeMap;

/// The names of the events that count as injected faults.
pub const FAULTS: [&str; 15] = [
    "crash",
    "restart",
    "crash at a call",
    "pause",
    "partition",
    "isolation",
    "one-way cut",
    "loss",
    "slow disk",
    "hanging log",
    "full disk",
    "slow store",
    "hanging store",
    "lagging apply",
    "hanging apply",
];

/// The number of occurrences of each named event, and the maximum of each named measurement.
#[derive(Debug, Default)]
pub struct Coverage(BTreeMap<String, u64>, BTreeMap<&'static str, u64>);

impl Coverage {
    pub fn count(&mut self, event: &str) {
        self.count_many(event, 1);
    }

    pub fn count_many(&mut self, event: &str, count: u64) {
        *self.0.entry(event.to_owned()).or_default() += count;
    }

    pub fn record_max(&mut self, measurement: &'static str, value: u64) {
        let max = self.1.entry(measurement).or_default();
        *max = value.max(*max);
    }

    pub fn count_of(&self, event: &str) -> u64 {
        self.0.get(event).copied().unwrap_or(0)
    }

    /// Panics unless each of `events` has occurred at least once.
    pub fn require(&self, events: &[&str]) {
        let missing: Vec<_> = events.iter().filter(|event| self.count_of(event) == 0).collect();
        assert!(missing.is_empty(), "this never happened: {missing:?}");
    }

    pub fn faults(&self) -> u64 {
        FAULTS.iter().map(|fault| self.count_of(fault)).sum()
    }

    pub fn add(&mut self, other: &Self) {
        for (event, count) in &other.0 {
            self.count_many(event, *count);
        }
        other.1.iter().for_each(|(measurement, value)| self.record_max(measurement, *value));
    }
}
