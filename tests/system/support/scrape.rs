//! Reads `/metrics` in the text format of Prometheus, as far as these tests need it.

use std::collections::{BTreeMap, BTreeSet};
use std::net::TcpListener;
use std::path::Path;

use decklog::internal::telemetry::Series;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::support::server::{Server, decklog_program};

/// A server with a separate port for metrics.
pub struct MeasuredServer {
    pub server: Server,
    address: String,
}

impl MeasuredServer {
    pub async fn start(binary: &Path, more_flags: &[&str]) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a free loopback port");
        let address = listener.local_addr().expect("a bound address").to_string();
        drop(listener);
        let metrics = format!("--listen-metrics-urls=http://{address}");
        let server = Server::start(binary, &[more_flags, &[metrics.as_str()]].concat()).await;
        Self { server, address }
    }

    pub async fn decklog(more_flags: &[&str]) -> Self {
        Self::start(decklog_program(), more_flags).await
    }

    /// Sends a GET request to the metrics port, and returns the response with its headers.
    pub async fn get(&self, path: &str) -> String {
        let mut stream = TcpStream::connect(&self.address).await.expect("the server listens");
        let request = format!("GET {path} HTTP/1.0\r\nHost: {}\r\n\r\n", self.address);
        stream.write_all(request.as_bytes()).await.expect("the server reads");
        let mut response = String::new();
        stream.read_to_string(&mut response).await.expect("the server answers");
        response
    }
}

type Labels = BTreeMap<String, String>;

/// One metric with its time series.
#[derive(Default)]
pub struct Metric {
    pub kind: String,
    /// The value for each set of labels. For a histogram, the value is the number of observations.
    pub series: Vec<(Labels, f64)>,
    sums: Vec<(Labels, f64)>,
    bounds: BTreeSet<String>,
}

impl Metric {
    /// The sorted names of the labels.
    pub fn labels(&self) -> Vec<&str> {
        self.series.first().map_or(Vec::new(), |(labels, _)| labels.keys().map(String::as_str).collect())
    }

    /// The finite upper bounds of a histogram's buckets.
    pub fn buckets(&self) -> Vec<f64> {
        let finite = self.bounds.iter().filter(|bound| *bound != "+Inf");
        let mut bounds: Vec<f64> = finite.map(|bound| bound.parse().expect("a number")).collect();
        bounds.sort_by(f64::total_cmp);
        bounds
    }
}

/// All metrics of a server at one time.
#[derive(Default)]
pub struct Scrape {
    pub metrics: BTreeMap<String, Metric>,
}

impl Scrape {
    pub async fn of(server: &MeasuredServer) -> Self {
        let response = server.get("/metrics").await;
        let (head, body) = response.split_once("\r\n\r\n").expect("an HTTP answer");
        assert!(head.starts_with("HTTP/1.0 200 OK"), "{head}");
        Self::parse(body)
    }

    pub fn parse(text: &str) -> Self {
        let mut scrape = Self::default();
        for line in text.lines() {
            if let Some(rest) = line.strip_prefix("# TYPE ") {
                let (name, kind) = rest.split_once(' ').expect("a name and a type");
                scrape.metrics.entry(name.to_owned()).or_default().kind = kind.to_owned();
            } else if !line.starts_with('#') {
                scrape.sample(line);
            }
        }
        scrape
    }

    fn sample(&mut self, line: &str) {
        let Series { name, mut labels, value } =
            Series::parse(line).unwrap_or_else(|| panic!("{line} is not a series"));
        if let Some(metric) = self.metrics.get_mut(&name) {
            metric.series.push((labels, value));
            return;
        }
        let (histogram, part) = name.rsplit_once('_').expect("a part of a histogram");
        let metric = self.metrics.get_mut(histogram).unwrap_or_else(|| panic!("{name} has no type"));
        match part {
            "bucket" => drop(metric.bounds.insert(labels.remove("le").expect("a bound"))),
            "sum" => metric.sums.push((labels, value)),
            _ => metric.series.push((labels, value)),
        }
    }

    /// The value of the series with exactly these labels. For a histogram, the number of observations.
    pub fn value(&self, name: &str, labels: &[(&str, &str)]) -> f64 {
        self.find(name, labels).unwrap_or_else(|| panic!("there is no {name} with {labels:?}"))
    }

    /// Returns the value of the series with exactly these labels, or `None` if it does not exist.
    pub fn find(&self, name: &str, labels: &[(&str, &str)]) -> Option<f64> {
        find(&self.metrics.get(name)?.series, labels)
    }

    /// The sum of all series of a metric.
    pub fn total(&self, name: &str) -> f64 {
        let metric = self.metrics.get(name).unwrap_or_else(|| panic!("there is no {name}"));
        metric.series.iter().map(|(_, value)| value).sum()
    }

    /// The sum of all observations of a histogram without labels.
    pub fn sum(&self, name: &str) -> f64 {
        let metric = self.metrics.get(name).unwrap_or_else(|| panic!("there is no {name}"));
        find(&metric.sums, &[]).unwrap_or_else(|| panic!("{name} is not a histogram without labels"))
    }

    /// Every series of a metric by its labels as text. A missing metric has none.
    pub fn all(&self, name: &str) -> BTreeMap<String, f64> {
        let series = self.metrics.get(name).map_or(&[][..], |metric| &metric.series);
        series.iter().map(|(labels, value)| (format!("{labels:?}"), *value)).collect()
    }
}

fn find(series: &[(Labels, f64)], labels: &[(&str, &str)]) -> Option<f64> {
    let wanted: Labels = labels.iter().map(|(key, value)| ((*key).into(), (*value).into())).collect();
    series.iter().find(|(labels, _)| *labels == wanted).map(|(_, value)| *value)
}
