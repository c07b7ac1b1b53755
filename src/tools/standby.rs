//! The health of a standby (a permanent learner), as the tools report it. Its lag and the result of its corruption
//! checks are available only from its own metrics.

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
    /// Extracts a standby's health from its metrics. Returns `None` if the member is not a standby (a permanent
    /// learner).
    pub fn from_metrics(metrics: &Scrape) -> Option<Self> {
        (metrics.sum("decklog_standby")? > 0.0).then_some(Self {
            lag_seconds: metrics.sum("decklog_standby_lag_seconds")?,
            has_diverged: metrics.sum("decklog_standby_diverged")? > 0.0,
        })
    }

    /// Fetches the health of a standby (a permanent learner) from `/metrics`. Returns `None` if the member is not a
    /// standby, or its client URL does not serve metrics.
    pub async fn fetch(member: &EtcdClient) -> Option<Self> {
        let page = member.get("/metrics", MAX_METRICS_BYTES).await.ok()?;
        Self::from_metrics(&Scrape::new(&String::from_utf8_lossy(page.body())))
    }
}
