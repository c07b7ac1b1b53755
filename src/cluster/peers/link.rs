//! A link to one member: connects, sends what is queued, and reconnects when the connection breaks.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use prometheus::{IntCounter, IntGauge};
use tokio::sync::Notify;
use tokio::task::AbortHandle;
use tokio::time::Instant;
use tonic::Status;
use tonic::transport::Channel;

use super::failure_log::FailureLog;
use super::frames::FrameReader;
use super::handshake::{broken, parse_ack};
use super::lanes::Lanes;
use super::queue::{LinkWriter, now_micros, queue};
use super::{Peers, endpoint, etcd, says_removed};
use crate::base::ids::MemberId;
use crate::base::ticks;
use crate::net::{SharedStream, Target};
use crate::pipeline::consensus::{ConnectionGuard, Handle};

const FIRST_BACK_OFF: Duration = Duration::from_millis(50);
const MAX_BACK_OFF: Duration = Duration::from_secs(1);
/// Time limits of a handshake. Each one without an answer doubles the limit of the next. The network may have lost
/// the messages, or the other member is busy.
const MIN_HANDSHAKE_TIMEOUT: Duration = Duration::from_millis(200);
const MAX_HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(2);
/// How often the other member is asked for an echo, and how long it may then stay silent.
const ECHO_INTERVAL: Duration = Duration::from_secs(1);
const ECHO_TIMEOUT: Duration = Duration::from_secs(5);

/// A member and the connections to it. They end when this is dropped.
pub(super) struct Link {
    urls: Vec<String>,
    /// The streams that an unknown peer has opened. The link ends with the last one. Empty for a member.
    unknown_peer_streams: Vec<u64>,
    lanes: Lanes,
    channel: Arc<Mutex<Channel>>,
    /// Starts the next connection attempt at once.
    retry_now: Arc<Notify>,
    task: AbortHandle,
}

impl Link {
    /// Starts a link to a member, or to an unknown peer with the number of its stream. `None` if no URL is valid.
    pub fn start(
        peers: &Peers,
        consensus: &Handle,
        (member, unknown_peer_stream): (MemberId, Option<u64>),
        urls: &[String],
    ) -> Option<Self> {
        let _runtime = peers.0.runtime.enter();
        let addresses = urls.iter().filter_map(|url| {
            let (endpoint, dialer) = endpoint(url, &peers.0.tls)?;
            Some((url.clone(), dialer.target.clone(), endpoint.connect_with_connector_lazy(dialer)))
        });
        let addresses: Vec<_> = addresses.collect();
        let channel = Arc::new(Mutex::new(addresses.first()?.2.clone()));
        let ((in_order, first), (urgent, second)) = (queue(), queue());
        let retry_now = Arc::new(Notify::new());
        let runner = LinkTask {
            peers: peers.clone(),
            consensus: consensus.clone(),
            member,
            addresses,
            in_order: first,
            urgent: second,
            current_channel: channel.clone(),
            retry_now: retry_now.clone(),
            handshake_timeout: MIN_HANDSHAKE_TIMEOUT,
            connected: None,
        };
        let task = peers.0.runtime.spawn(runner.run()).abort_handle();
        let (lanes, unknown_peer_streams) =
            (Lanes { in_order, urgent }, unknown_peer_stream.into_iter().collect());
        Some(Self { urls: urls.to_vec(), unknown_peer_streams, lanes, channel, retry_now, task })
    }

    pub fn is_unknown(&self) -> bool {
        !self.unknown_peer_streams.is_empty()
    }

    /// An unknown peer has opened one more stream.
    pub fn add_stream(&mut self, stream: u64) {
        self.unknown_peer_streams.push(stream);
    }

    /// A stream of an unknown peer has ended. Returns whether the link ends with it.
    pub fn remove_stream(&mut self, stream: u64) -> bool {
        let was_unknown = self.is_unknown();
        self.unknown_peer_streams.retain(|known| *known != stream);
        was_unknown && !self.is_unknown()
    }

    pub fn urls(&self) -> &[String] {
        &self.urls
    }

    pub fn lanes(&self) -> Lanes {
        self.lanes.clone()
    }

    /// Ends the back-off: the member has just connected to this one, so it is running.
    pub fn reconnect_now(&self) {
        self.retry_now.notify_one();
    }

    /// The channel for calls, to the URL that was tried last.
    pub fn channel(&self) -> Channel {
        self.channel.lock().clone()
    }
}

impl Drop for Link {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// Counts a connection for as long as it exists, even if its link ends first. Holds the gauge itself: the series of
/// an unknown peer is dropped with its link, and must not come back.
pub(super) struct GaugeGuard(IntGauge);

impl GaugeGuard {
    pub(super) fn start(gauge: IntGauge) -> Self {
        gauge.inc();
        Self(gauge)
    }
}

impl Drop for GaugeGuard {
    fn drop(&mut self) {
        self.0.dec();
    }
}

struct LinkTask {
    peers: Peers,
    consensus: Handle,
    member: MemberId,
    /// Each URL of the member, with its target and its channel. They are tried in turn.
    addresses: Vec<(String, Target, Channel)>,
    in_order: LinkWriter,
    urgent: LinkWriter,
    current_channel: Arc<Mutex<Channel>>,
    retry_now: Arc<Notify>,
    /// The time limit of the next handshake.
    handshake_timeout: Duration,
    connected: Option<(ConnectionGuard, GaugeGuard)>,
}

impl LinkTask {
    async fn run(mut self) {
        let mut back_off = FIRST_BACK_OFF;
        let mut failures = FailureLog::default();
        for attempt in 0.. {
            let (url, address, channel) = self.addresses[attempt % self.addresses.len()].clone();
            *self.current_channel.lock() = channel;
            let mut started_at = Instant::now();
            let status = match self.run_connection(&address).await {
                Ok(ended) => match ended {},
                Err(status) => status,
            };
            if self.connected.take().is_some() {
                // Only a connection that has lasted resets the back-off. Otherwise one that always breaks would be
                // retried without a pause.
                if started_at.elapsed() > MAX_BACK_OFF {
                    (failures, back_off) = (FailureLog::default(), FIRST_BACK_OFF);
                }
                started_at = Instant::now();
                let metrics = &self.peers.0.metrics;
                metrics.disconnected_peers.with_label_values(&self.labels()).inc();
            }
            self.consensus.unreachable(self.member);
            let lost = self.in_order.close() + self.urgent.close();
            self.count_lost(lost);
            self.peers.handle_refusal(self.member, &status, &self.consensus.progress().connections);
            // A removal is logged only when it is believed: Bitnami's scripts delete the data after that line.
            if !says_removed(&status) && failures.should_log(&url, status.message()) {
                let (peer, name) = (format!("{:x}", self.member.0), self.peers.name(self.member));
                tracing::warn!(peer, name, url, error = status.message(), "a member cannot be reached");
            }
            // A member that connects to this one is called back at once. Otherwise a leader that fails just then
            // could not be replaced.
            drop(tokio::time::timeout_at(started_at + back_off, self.retry_now.notified()).await);
            back_off = (back_off * 2).min(MAX_BACK_OFF);
        }
    }

    /// Sends queued messages until the connection breaks.
    async fn run_connection(&mut self, address: &Target) -> Result<Infallible, Status> {
        if self.peers.may_have_etcd_peers()
            && let Some(version) = etcd::version_at(address, &self.peers.0.tls).await.map_err(broken)?
        {
            let (peers, consensus, member) = (self.peers.clone(), self.consensus.clone(), self.member);
            return peers
                .run_etcd_session(&consensus, (member, address, version), || self.mark_connected())
                .await;
        }
        let (stream, frames) = self.open(address).await?;
        self.mark_connected();
        let (to, metrics) = (format!("{:x}", self.member.0), &self.peers.0.metrics);
        let (sent, round_trip) = (
            metrics.peer_sent_bytes.with_label_values(&[&to]),
            metrics.peer_round_trip_seconds.with_label_values(&[&to]),
        );
        let stream = Arc::new(stream);
        let lost = self.in_order.open(stream.clone(), sent.clone());
        self.count_lost(lost);
        let second = run_urgent_connection(&self.peers, (self.member, address), &mut self.urgent, &sent);
        tokio::select! {
            broken = exchange(&mut self.in_order, &stream, frames, |time| round_trip.observe(time.as_secs_f64())) => broken,
            never = second => match never {},
        }
    }

    fn mark_connected(&mut self) {
        // Bitnami's scripts wait for etcd's words.
        tracing::info!(
            peer = %format!("{:x}", self.member.0),
            "connected to a member: established TCP streaming connection with remote peer"
        );
        self.peers.withdraw_removal(self.member);
        let active = GaugeGuard::start(self.peers.0.metrics.active_peers.with_label_values(&self.labels()));
        self.connected = Some((self.consensus.progress().connections.begin(self.member), active));
        self.consensus.reachable(self.member);
    }

    /// Opens a connection and does the handshake. If the member connects to this one meanwhile, the network has just
    /// recovered. The first handshake may be lost, so it is repeated once. If it were repeated each time, two members
    /// could interrupt each other forever.
    async fn open(&mut self, address: &Target) -> Result<(SharedStream, FrameReader), Status> {
        let handshake = || self.peers.handshake(self.member, address, self.handshake_timeout);
        let connection = tokio::select! {
            biased;
            connection = handshake() => connection?,
            () = self.retry_now.notified() => handshake().await?,
        };
        self.handshake_timeout = if connection.is_some() {
            MIN_HANDSHAKE_TIMEOUT
        } else {
            MAX_HANDSHAKE_TIMEOUT.min(2 * self.handshake_timeout)
        };
        connection.ok_or_else(|| Status::unavailable("it does not respond"))
    }

    /// Counts dropped pieces. Queued messages are outdated by the time there is a connection.
    fn count_lost(&self, batches: u64) {
        if batches > 0 {
            let to = format!("{:x}", self.member.0);
            self.peers.0.metrics.peer_sent_failures.with_label_values(&[&to]).inc_by(batches);
        }
    }

    /// The labels of the metrics for this member and the other one.
    fn labels(&self) -> [String; 2] {
        [self.peers.0.member.0, self.member.0].map(|id| format!("{id:x}"))
    }
}

/// Keeps the second connection for as long as the first one lasts, see `lanes`. Consensus does not learn of its
/// failures.
async fn run_urgent_connection(
    peers: &Peers,
    (member, address): (MemberId, &Target),
    urgent: &mut LinkWriter,
    sent: &IntCounter,
) -> Infallible {
    loop {
        if let Ok(Some((stream, frames))) = peers.handshake(member, address, ECHO_TIMEOUT).await {
            let stream = Arc::new(stream);
            urgent.open(stream.clone(), sent.clone());
            let Err(broken) = exchange(urgent, &stream, frames, |_| ()).await;
            tracing::debug!(%broken, "the second connection to a member broke");
            urgent.close();
        }
        tokio::time::sleep(MAX_BACK_OFF).await;
    }
}

/// Sends queued messages over a connection until it breaks. `took` gets the time until each echo.
async fn exchange(
    writer: &mut LinkWriter,
    stream: &SharedStream,
    mut frames: FrameReader,
    on_round_trip: impl Fn(Duration),
) -> Result<Infallible, Status> {
    let mut pings = ticks::every(ECHO_INTERVAL);
    // The time of the first unanswered request for an echo.
    let mut ping_pending_since = None;
    loop {
        tokio::select! {
            // Data first: if this process was suspended, the timer is due, too, but data may have arrived.
            biased;
            ack = frames.next(stream) => {
                ping_pending_since = None;
                let sent_at = parse_ack(ack)?;
                // Without `sent_at` it is a sign of life.
                if sent_at != 0 && !writer.acknowledge(sent_at) {
                    on_round_trip(Duration::from_micros(now_micros().saturating_sub(sent_at)));
                }
            }
            ended = writer.write(stream) => match ended.map_err(broken)? {},
            _ = pings.tick() => {
                if ping_pending_since.get_or_insert_with(Instant::now).elapsed() > ECHO_TIMEOUT {
                    return Err(Status::unavailable("it does not respond"));
                }
                writer.ping(now_micros());
            }
        }
    }
}
