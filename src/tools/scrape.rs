//! Parses a `/metrics` response in the Prometheus text format.

use std::collections::BTreeMap;

#[derive(Clone)]
pub struct Scrape(Vec<Series>);

#[derive(Clone)]
pub struct Series {
    pub name: String,
    /// The values keep their escapes, and one that contains a quote may be truncated.
    pub labels: BTreeMap<String, String>,
    pub value: f64,
}

impl Scrape {
    /// Parses a `/metrics` response, skipping all lines that are not a series.
    pub fn new(text: &str) -> Self {
        Self(text.lines().filter_map(Series::parse).collect())
    }

    /// Checks whether the metrics come from a Decklog or etcd member.
    pub fn is_of_member(&self) -> bool {
        self.sum("etcd_server_has_leader").is_some()
    }

    pub fn series(&self, name: &str) -> impl Iterator<Item = &Series> {
        self.0.iter().filter(move |series| series.name == name)
    }

    /// Returns the sum of all series of a metric, or `None` if the metric is missing.
    pub fn sum(&self, name: &str) -> Option<f64> {
        self.series(name).map(|series| series.value).reduce(|sum, value| sum + value)
    }

    pub fn label(&self, name: &str, label: &str) -> Option<&str> {
        self.series(name).next()?.label(label)
    }

    /// Returns the member ID from `etcd_server_id`, or `None` while the member is starting.
    pub fn member_id(&self) -> Option<u64> {
        u64::from_str_radix(self.label("etcd_server_id", "server_id")?, 16).ok()
    }
}

impl Series {
    /// Parses a line such as `name{a="1",b="2"} 3`. Returns `None` for a comment or a malformed line.
    pub fn parse(line: &str) -> Option<Self> {
        let (head, value) = line.rsplit_once(' ').filter(|_| !line.starts_with('#'))?;
        let (name, labels) = match head.split_once('{') {
            Some((name, labels)) => (name, labels.strip_suffix("\"}")?),
            None => (head, ""),
        };
        let labels = labels.split("\",").filter_map(|pair| pair.split_once("=\""));
        let labels = labels.map(|(label, value)| (label.to_owned(), value.to_owned())).collect();
        Some(Self { name: name.to_owned(), labels, value: value.parse().ok()? })
    }

    pub fn label(&self, name: &str) -> Option<&str> {
        self.labels.get(name).map(String::as_str)
    }
}
