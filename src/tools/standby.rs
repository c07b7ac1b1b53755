//! What the tools report about a standby. Only its own metrics have its lag and the result of its corruption checks.

use super::scrape::Scrape;
use crate::net::client::EtcdClient;

pub(super) const DIVERGED_REMEDY: &str = "See \"If its data diverges\" in docs/standby.md.";
const MAX_METRICS_BYTES: usize = 16 << 20;

#[derive(Clone, Copy, serde::Serialize)]
pub(super) struct StandbyHealth {
    pub lag_seconds: f64,
    pub has_diverged: bool,
}

impl StandbyHealth {
    /// `None` unless these are the metrics of a standby.
    pub fn from_metrics(metrics: &Scrape) -> Option<Self> {
        (metrics.sum("decklog_standby")? > 0.0).then_some(Self {
            lag_seconds: metrics.sum("decklog_standby_lag_seconds")?,
            has_diverged: metrics.sum("decklog_standby_diverged")? > 0.0,
        })
    }

    /// Also `None` if the client URL serves no metrics.
    pub async fn fetch(member: &EtcdClient) -> Option<Self> {
        let page = member.get("/metrics", MAX_METRICS_BYTES).await.ok()?;
        Self::from_metrics(&Scrape::parse(&String::from_utf8_lossy(page.body()))?)
    }
}
