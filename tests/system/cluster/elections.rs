//! Helpers for tests that must not fail when a busy machine causes an unplanned election.

use tonic::Status;

use crate::cluster::members::{Cluster, Options};
use crate::cluster::recorder::is_expected;

/// With this flag, a leader outlasts a stall of some seconds. A longer timeout would gain little, because the links of
/// a silent leader break after five seconds, and its followers then campaign at once.
///
/// The first election stays quick: Decklog members campaign as soon as they reach each other, and etcd members skip the
/// fixed part of the timeout. However, requests time out only after 15 s, and the minimum lease TTL is 8 s.
pub const STEADY: &str = "--election-timeout=5000";

impl Options {
    /// Adds the flag `STEADY`.
    pub fn steady(mut self) -> Self {
        self.flags.push(STEADY.to_owned());
        self
    }
}

impl Cluster {
    /// Starts a cluster with a long election timeout, for a test that relies on a stable leader or cannot retry its
    /// requests.
    pub async fn start_steady(size: usize) -> Self {
        Self::start_with(size, Options::default().steady()).await
    }
}

/// Returns whether an election or a stall can cause this error. The request may still have taken effect.
pub fn is_interrupted(status: &Status) -> bool {
    let text = status.message();
    let has_timed_out = text.starts_with("etcdserver: request timed out") && is_expected(status);
    has_timed_out || ["etcdserver: leader changed", "etcdserver: no leader"].contains(&text)
}
