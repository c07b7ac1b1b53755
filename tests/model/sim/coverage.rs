//! Counts of events in the runs. An event that never happened was not tested.

use std::collections::BTreeMap;

/// The events that count as faults.
pub const FAULTS: [&str; 9] = [
    "crash",
    "restart",
    "crash at a call",
    "pause",
    "partition",
    "isolation",
    "one-way cut",
    "loss",
    "slow disk",
];

/// Counts by name.
#[derive(Debug, Default)]
pub struct Coverage(BTreeMap<String, u64>);

impl Coverage {
    pub fn count(&mut self, event: &str) {
        self.count_many(event, 1);
    }

    pub fn count_many(&mut self, event: &str, many: u64) {
        *self.0.entry(event.to_owned()).or_default() += many;
    }

    pub fn count_of(&self, event: &str) -> u64 {
        self.0.get(event).copied().unwrap_or(0)
    }

    pub fn faults(&self) -> u64 {
        FAULTS.iter().map(|fault| self.count_of(fault)).sum()
    }

    pub fn add(&mut self, other: &Self) {
        for (event, count) in &other.0 {
            self.count_many(event, *count);
        }
    }
}
