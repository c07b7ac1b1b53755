//! Tracks the members behind a proxy, and selects one for each new connection.
//!
//! Endpoints are used round-robin. An endpoint that has failed is tried last for a while. It is never excluded, because
//! it may be the first to recover.

use std::io;
use std::net::{SocketAddr, UdpSocket};
use std::sync::Arc;
use std::time::{Duration, Instant};

use clap::Args;
use parking_lot::Mutex;
use tokio::net::lookup_host;
use tokio::time::timeout;

use crate::config::{Url, endpoint_url};
use crate::net::{Target, srv};

/// An endpoint that does not respond within this time counts as failed.
pub(super) const ENDPOINT_TIMEOUT: Duration = Duration::from_secs(2);
/// The connection timeout for the last endpoint to be tried. It is longer, because no other endpoint remains to try.
const LAST_ENDPOINT_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Args)]
pub(super) struct EndpointFlags {
    /// Address to listen on for clients
    #[arg(long, value_name = "HOST:PORT", default_value = "127.0.0.1:23790")]
    pub listen_addr: String,
    /// Comma-separated member endpoints
    #[arg(long, value_delimiter = ',', default_value = "127.0.0.1:2379")]
    endpoints: Vec<String>,
    /// Discover members from this domain's SRV records, once at startup
    #[arg(long, value_name = "DOMAIN", default_value = "", hide_default_value = true)]
    discovery_srv: String,
    /// Service name suffix for SRV discovery
    #[arg(long, value_name = "NAME", default_value = "", hide_default_value = true)]
    discovery_srv_name: String,
    /// Also accept SRV records for members without TLS
    #[arg(long)]
    insecure_discovery: bool,
}

#[derive(Debug, thiserror::Error)]
pub(super) enum Error {
    #[error("no endpoints found: list the members in --endpoints")]
    Empty,
    #[error(
        "no endpoints found: {0}; check --discovery-srv, and --insecure-discovery for members without TLS"
    )]
    Dns(String),
    #[error("cannot use the endpoint {0:?}: expected HOST:PORT, with or without http:// or https://")]
    Invalid(String),
    #[error("the endpoint {0} is this proxy itself: change --endpoints or --listen-addr")]
    Itself(String),
}

pub(super) struct Endpoint {
    pub name: String,
    pub target: Target,
    /// The priority from the endpoint's SRV record. The lowest priority is preferred, and endpoints with equal priority
    /// receive connections in proportion to their `weight`.
    priority: u16,
    weight: u16,
    /// How long this endpoint is tried last after a failure.
    retry_delay: Duration,
    /// When this endpoint was last tried and last failed. The lock is held only to read or set these times.
    last: Mutex<LastTimes>,
}

#[derive(Clone, Copy, Default)]
struct LastTimes {
    attempt: Option<Instant>,
    failure: Option<Instant>,
}

/// All endpoints, in the order of `--endpoints` or of the SRV results.
pub(super) struct Endpoints(pub Vec<Arc<Endpoint>>);

impl EndpointFlags {
    /// Builds and validates the list of endpoints. `listener` is the proxy's own address, which no endpoint may lead
    /// to. `target_of` parses an endpoint and decides whether it uses TLS.
    pub(super) async fn find(
        &self,
        listener: SocketAddr,
        retry_delay: Duration,
        target_of: impl Fn(&str) -> Option<Target>,
    ) -> Result<Endpoints, Error> {
        let mut endpoints = Vec::new();
        for srv::Endpoint { url: name, priority, weight } in self.configured().await? {
            let target = target_of(&name).filter(|_| has_port_or_path(&name));
            let target = target.ok_or_else(|| Error::Invalid(name.clone()))?;
            // Ignore lookup failures, because a name that does not resolve at startup may resolve later.
            let found = timeout(ENDPOINT_TIMEOUT, lookup_host(target.authority())).await;
            if found.into_iter().flatten().flatten().any(|address| reaches_listener(address, listener)) {
                return Err(Error::Itself(name));
            }
            let last = Mutex::default();
            endpoints.push(Arc::new(Endpoint { name, target, priority, weight, retry_delay, last }));
        }
        if endpoints.is_empty() { Err(Error::Empty) } else { Ok(Endpoints(endpoints)) }
    }

    async fn configured(&self) -> Result<Vec<srv::Endpoint>, Error> {
        if !self.discovery_srv.is_empty() {
            let found =
                srv::for_clients(&self.discovery_srv, &self.discovery_srv_name, self.insecure_discovery);
            return found.await.map_err(Error::Dns);
        }
        if !self.discovery_srv_name.is_empty() || self.insecure_discovery {
            tracing::warn!(
                "--discovery-srv-name and --insecure-discovery have no effect without --discovery-srv"
            );
        }
        let names = self.endpoints.iter().map(|name| name.trim().trim_end_matches('/'));
        let endpoint = |name: &str| srv::Endpoint { url: name.to_owned(), priority: 0, weight: 0 };
        Ok(names.filter(|name| !name.is_empty()).map(endpoint).collect())
    }
}

impl Endpoints {
    /// Clears the SRV priorities and weights, so that all endpoints are used round-robin. With priorities, every new
    /// client would start at the preferred member, even if that member has no quorum.
    pub(super) fn without_priorities(self) -> Self {
        let level = |endpoint: Arc<Endpoint>| {
            let endpoint = Arc::into_inner(endpoint).expect("no connection has used it yet");
            Arc::new(Endpoint { priority: 0, weight: 0, ..endpoint })
        };
        Self(self.0.into_iter().map(level).collect())
    }

    pub(super) fn names(&self) -> String {
        self.0.iter().map(|endpoint| endpoint.name.as_str()).collect::<Vec<_>>().join(",")
    }

    /// Returns the endpoints in the order in which they should be tried.
    pub(super) fn ranked(&self) -> Vec<Arc<Endpoint>> {
        let mut all = self.0.clone();
        all.sort_by_cached_key(|endpoint| endpoint.rank());
        all
    }

    /// Calls `connect` for one endpoint after another, in ranked order, and returns the first success.
    pub(super) async fn try_each<T, F>(&self, connect: impl Fn(Arc<Endpoint>) -> F) -> Option<T>
    where
        F: Future<Output = io::Result<T>>,
    {
        for (position, endpoint) in self.ranked().into_iter().enumerate() {
            let limit = if position + 1 < self.0.len() { ENDPOINT_TIMEOUT } else { LAST_ENDPOINT_TIMEOUT };
            if let Some(success) = endpoint.attempt(limit, connect(endpoint.clone())).await {
                return Some(success);
            }
        }
        None
    }
}

impl Endpoint {
    /// Runs `connect` with a timeout, and marks this endpoint as failed if it does not succeed. Also records the
    /// attempt, which moves the endpoint to the back of the round-robin order.
    pub(super) async fn attempt<T>(
        &self,
        limit: Duration,
        connect: impl Future<Output = io::Result<T>>,
    ) -> Option<T> {
        self.last.lock().attempt = Some(Instant::now());
        match timeout(limit, connect).await {
            Ok(Ok(success)) => return Some(success),
            Ok(Err(error)) => self.mark_failed(&error.to_string()),
            Err(_elapsed) => self.mark_failed(&format!("no response within {limit:?}")),
        }
        None
    }

    pub(super) fn mark_failed(&self, error: &str) {
        let before = self.last.lock().failure.replace(Instant::now());
        if before.is_none() {
            tracing::warn!(address = self.name, error, "deactivated endpoint");
        }
    }

    pub(super) fn mark_responsive(&self) {
        if self.last.lock().failure.take().is_some() {
            tracing::info!(address = self.name, "activated endpoint");
        }
    }

    /// Returns the sort key for choosing an endpoint, where lower is better: by recent failure, then SRV priority, then
    /// a weighted random draw, then the time of the last attempt.
    fn rank(&self) -> impl Ord + use<> {
        let LastTimes { attempt, failure } = *self.last.lock();
        // With exponentially distributed draws, an endpoint's chance of drawing the lowest value is proportional to its
        // weight. A weight of 0 draws infinity.
        let draw = -rand::random_range(f64::EPSILON..1.0).ln() / f64::from(self.weight);
        (failure.filter(|time| time.elapsed() < self.retry_delay), self.priority, draw.to_bits(), attempt)
    }
}

/// Checks whether an endpoint has a valid port or a socket path. Without this check, a mistyped port would silently
/// mean port 80.
fn has_port_or_path(endpoint: &str) -> bool {
    Url::parse(&endpoint_url(endpoint, false)).is_ok()
}

/// Checks whether a connection to `address` would arrive at a listener that is bound to `listener`.
fn reaches_listener(address: SocketAddr, listener: SocketAddr) -> bool {
    let (ip, listen_ip) = (address.ip().to_canonical(), listener.ip().to_canonical());
    // Connecting a UDP socket only looks up a route, and sends nothing. If `address` belongs to this host, the route's
    // source is that same address.
    let source = || {
        let socket = UdpSocket::bind(if address.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" })?;
        socket.connect(address).and_then(|()| socket.local_addr())
    };
    let is_local = || ip.is_loopback() || source().is_ok_and(|source| source.ip().to_canonical() == ip);
    address.port() == listener.port()
        && match (ip.is_unspecified(), listen_ip.is_unspecified()) {
            (false, false) => ip == listen_ip,
            (false, true) => is_local(),
            (true, is_wildcard) => is_wildcard || listen_ip.is_loopback(),
        }
}
