//! Parses a `/metrics` response in the Prometheus text format.

#[derive(Clone)]
pub(super) struct Scrape(Vec<Series>);

#[derive(Clone)]
pub(super) struct Series {
    name: String,
    labels: String,
    pub value: f64,
}

impl Scrape {
    /// Parses a `/metrics` response. Returns `None` if it does not come from a Decklog or etcd member.
    pub fn parse(text: &str) -> Option<Self> {
        let series = text.lines().filter(|line| !line.starts_with('#')).filter_map(|line| {
            let (head, value) = line.rsplit_once(' ')?;
            let (name, labels) = head.split_once('{').unwrap_or((head, ""));
            Some(Series { name: name.to_owned(), labels: labels.to_owned(), value: value.parse().ok()? })
        });
        Some(Self(series.collect())).filter(|scrape| scrape.sum("etcd_server_has_leader").is_some())
    }

    pub fn series(&self, name: &'static str) -> impl Iterator<Item = &Series> {
        self.0.iter().filter(move |series| series.name == name)
    }

    /// Returns the sum of all series of a metric, or `None` if the metric is missing.
    pub fn sum(&self, name: &'static str) -> Option<f64> {
        self.series(name).map(|series| series.value).reduce(|sum, value| sum + value)
    }

    pub fn label(&self, name: &'static str, label: &str) -> Option<&str> {
        self.series(name).next()?.label(label)
    }

    /// Returns the member ID from `etcd_server_id`, or `None` while the member is starting.
    pub fn member_id(&self) -> Option<u64> {
        u64::from_str_radix(self.label("etcd_server_id", "server_id")?, 16).ok()
    }
}

impl Series {
    /// Returns the value of a label. This works only for values without commas and quotes.
    pub fn label(&self, name: &str) -> Option<&str> {
        self.labels
            .split(',')
            .find_map(|pair| pair.strip_prefix(name)?.strip_prefix("=\"")?.split('"').next())
    }
}
