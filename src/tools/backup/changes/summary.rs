//! `decklog backup changes --summary`, which lists the keys with the most writes and bytes. A first pass finds them, and
//! a second one counts them exactly and determines their writers.

use std::cmp::Reverse;
use std::collections::{BTreeSet, HashMap};

use serde_json::json;

use super::super::escape_bytes;
use super::key_fields;
use super::scan::{KeyChange, KeySet};
use crate::tools::output::OutputArguments;
use crate::tools::table;

/// The number of keys in each of the two lists.
const ROWS: usize = 20;
/// When this many keys are counted, the less active ones are forgotten, because a day of Events has millions. The list
/// may then miss a key that is written rarely, but often enough in total.
const MAX_KEYS: usize = 200_000;
const MAX_WRITERS: usize = 5;
const RANKINGS: [(&str, Measure); 2] = [("writes", |total| total.writes), ("bytes", |total| total.bytes)];

type Measure = fn(&KeyTotal) -> u64;

#[derive(Default)]
pub(super) struct Summary(HashMap<Box<[u8]>, KeyTotal>);

#[derive(Default)]
struct KeyTotal {
    writes: u64,
    bytes: u64,
    writers: BTreeSet<String>,
}

impl Summary {
    pub fn add(&mut self, change: &KeyChange<'_>, writer: Option<&str>) {
        if self.0.len() >= MAX_KEYS {
            let busiest = self.busiest(MAX_KEYS / 4);
            self.0.retain(|key, _| busiest.contains(key));
        }
        let total = self.0.entry(change.key.into()).or_default();
        total.writes += 1;
        total.bytes += change.stored.pair.len() as u64;
        total.writers.extend(writer.filter(|_| total.writers.len() < MAX_WRITERS).map(str::to_owned));
    }

    /// Returns the keys that the summary lists.
    pub fn listed_keys(&self) -> KeySet {
        self.busiest(ROWS)
    }

    pub fn render(&self, timeline: u64, output: OutputArguments) -> String {
        let mut text = String::new();
        for (ranking, measure) in RANKINGS.into_iter().filter(|_| !self.0.is_empty()) {
            if !output.is_json() {
                text += &format!("Most {ranking}:\n{:>10}  {:>8}  KEY\n", "WRITES", "BYTES");
            }
            for (key, KeyTotal { writes, bytes, writers }) in self.ranked(measure, ROWS) {
                let line = || {
                    let names = writers.iter().map(String::as_str).collect::<Vec<_>>().join(", ");
                    let by = if names.is_empty() {
                        names
                    } else {
                        format!("  by {}", escape_bytes(names.as_bytes()))
                    };
                    format!("{writes:10}  {:>8}  {}{by}\n", table::size(*bytes), escape_bytes(key))
                };
                let fields = json!({
                    "kind": format!("most {ranking}"), "timeline": timeline, "writes": writes, "bytes": bytes, "writers": writers,
                });
                text += &output.render(line, || key_fields(fields, key));
            }
        }
        text
    }

    fn busiest(&self, rows: usize) -> KeySet {
        RANKINGS
            .into_iter()
            .flat_map(|(_, measure)| self.ranked(measure, rows))
            .map(|(key, _)| key.into())
            .collect()
    }

    fn ranked(&self, measure: Measure, rows: usize) -> Vec<(&[u8], &KeyTotal)> {
        let mut totals: Vec<_> = self.0.iter().map(|(key, total)| (&**key, total)).collect();
        totals.sort_unstable_by_key(|(key, total)| (Reverse(measure(total)), *key));
        totals.truncate(rows);
        totals
    }
}
