//! Takes one sample of one server within a timeout: its gRPC status, metrics and certificate expiry.
//!
//! Apart from the login, no request here appends an entry to the raft log. That rules out listing alarms, `AuthStatus`
//! and `/health`, which some or all etcd versions serve through the raft log.

use std::io::{self, ErrorKind};
use std::time::{Duration, SystemTime};

use tokio::time::{Instant, timeout_at};
use tonic::Code;

use crate::net::client::{ChannelOptions, Error, EtcdClient, MemberResponse, NotReady};
use crate::net::{HttpConnection, Target};
use crate::tools::scrape::Scrape;
use crate::wire::console::{PrefixQuotasRequest, PrefixQuotasResponse};
use crate::wire::etcdserverpb as pb;

/// Timeout for fetching one server's status and metrics (one sample). A doctor run has three rounds of samples and one
/// pause, which together must stay below 30 seconds.
const SAMPLE_TIMEOUT: Duration = Duration::from_secs(7);
/// The part of each sample's timeout that is reserved for a plain connection attempt, which distinguishes a hung server
/// from an unreachable host.
const PORT_CHECK_TIME: Duration = Duration::from_secs(1);
const MAX_PAGE_BYTES: usize = 16 << 20;
/// The most prefix quotas that a member returns in one response.
const MAX_QUOTAS: i64 = 1000;
const TIMED_OUT: &str = "the request timed out";

#[derive(Clone)]
pub(super) struct Sample {
    pub taken: Instant,
    pub state: Result<MemberState, Failure>,
    pub metrics: Option<Scrape>,
    /// The failed checks from `/readyz`. Fetched only if the metrics show that the member has no leader.
    pub not_ready: Option<NotReady>,
    /// When the TLS certificate that the server presented expires.
    pub certificate_expiry: Option<SystemTime>,
}

/// What a member reported over gRPC.
#[derive(Clone)]
pub(super) struct MemberState {
    pub status: pb::StatusResponse,
    /// The member's Decklog version, or `None` if it runs etcd.
    pub decklog_version: Option<String>,
    /// The server's member list. Empty if the server refuses to return it, as a learner does.
    pub members: Vec<pb::Member>,
    /// The prefix quotas and their usage. Fetched only from a Decklog member that served the linearizable read.
    pub quotas: Option<PrefixQuotasResponse>,
    /// The result of a linearizable read. If the read succeeded, `status`, `members` and `quotas` are at least as
    /// recent as the read.
    pub read: Result<(), String>,
}

/// Why a server did not return its status.
#[derive(Clone)]
pub(super) enum Failure {
    Connection(String),
    /// The server's port accepts connections, but the server does not respond.
    Silent,
    /// The member is still starting, or is unhealthy.
    NotServing(NotReady),
    /// The server rejected the password or token, or requires one.
    Login(String),
    /// The server speaks gRPC, but the login or a request failed for a reason other than bad credentials.
    Call(String),
    /// The doctor lacks permission to get the status, or must not send credentials to this URL. This says nothing about
    /// the member's health.
    NotAllowed(String),
}

/// The address and client with which one server is sampled.
pub(super) struct Probe {
    pub url: String,
    pub target: Target,
    /// The gRPC client, or the reason why this server is queried only over HTTP, which sends no password or token.
    pub client: Result<EtcdClient, String>,
}

impl Probe {
    pub async fn sample(&self, options: &ChannelOptions) -> Sample {
        let taken = Instant::now();
        let deadline = taken + SAMPLE_TIMEOUT;
        let (mut state, (metrics, not_ready), certificate_expiry) = tokio::join!(
            self.state(options, deadline),
            self.fetch_http_pages(options, deadline),
            timeout_at(deadline, self.certificate_expiry(options)),
        );
        // The kernel accepts connections even for a frozen process. If the doctor may not query the server over gRPC,
        // only a `/metrics` timeout reveals that it hangs.
        if matches!(state, Err(Failure::NotAllowed(_)))
            && metrics.as_ref().is_err_and(|error| error.kind() == ErrorKind::TimedOut)
        {
            state = Err(Failure::Silent);
        }
        let (metrics, certificate_expiry) = (metrics.ok().flatten(), certificate_expiry.ok().flatten());
        let mut sample = Sample { taken, state, metrics, not_ready, certificate_expiry };
        if sample.may_not_serve()
            && let Ok(Some(reason)) =
                timeout_at(deadline, NotReady::query_without_timeout(&self.target, options.tls())).await
        {
            sample.state = Err(Failure::NotServing(reason));
        }
        // Discard metrics that have a different member ID than the status, which can happen behind a load balancer.
        let id = sample.member_id();
        sample.metrics.take_if(|metrics| metrics.member_id() != id);
        sample
    }

    async fn state(&self, options: &ChannelOptions, deadline: Instant) -> Result<MemberState, Failure> {
        // Connect separately first, to distinguish a server that is down from one that cannot complete a login.
        let connect = async {
            match &self.client {
                Ok(_) => options.connect(&self.target).await.map(drop),
                Err(_) => options.stream(&self.target).await.map(drop),
            }
        };
        if let Err(error) = with_deadline(deadline - PORT_CHECK_TIME, connect).await {
            let is_silent = error.kind() == ErrorKind::TimedOut
                && with_deadline(deadline, options.stream(&self.target.clone().without_tls())).await.is_ok();
            return Err(if is_silent { Failure::Silent } else { Failure::Connection(error.to_string()) });
        }
        let client = self.client.as_ref().map_err(|reason| Failure::NotAllowed(reason.clone()))?;
        query_state(client, deadline).await.map_err(|error| match error {
            Error::Refused(status) => match status.code() {
                Code::PermissionDenied => Failure::NotAllowed(
                    "The member returns its status only to root; use --user root".to_owned(),
                ),
                Code::Unimplemented => Failure::Connection(
                    "the server does not serve the etcd v3 API: check the port".to_owned(),
                ),
                Code::InvalidArgument | Code::Unauthenticated => Failure::Login(status.message().to_owned()),
                _ => Failure::Call(status.message().to_owned()),
            },
            error => Failure::Call(cause(error)),
        })
    }

    /// Fetches `/metrics`, and also `/readyz` if the member has no leader. Neither page requires a login, which would
    /// fail on such a member.
    async fn fetch_http_pages(
        &self,
        options: &ChannelOptions,
        deadline: Instant,
    ) -> (io::Result<Option<Scrape>>, Option<NotReady>) {
        let metrics = with_deadline(deadline, self.get(options, "/metrics"))
            .await
            .map(|text| Some(Scrape::new(&text)).filter(Scrape::is_of_member));
        let lacks_leader = |metrics: &Scrape| metrics.sum("etcd_server_has_leader") == Some(0.0);
        if !matches!(&metrics, Ok(Some(metrics)) if lacks_leader(metrics)) {
            return (metrics, None);
        }
        (metrics, timeout_at(deadline, NotReady::query(&self.target, options.tls())).await.ok().flatten())
    }

    async fn get(&self, options: &ChannelOptions, path: &str) -> io::Result<String> {
        let mut connection = HttpConnection::open(&self.target, options.tls()).await?;
        Ok(String::from_utf8_lossy(connection.get(path, MAX_PAGE_BYTES).await?.body()).into_owned())
    }

    async fn certificate_expiry(&self, options: &ChannelOptions) -> Option<SystemTime> {
        let stream = options.stream(self.target.is_secure().then_some(&self.target)?).await.ok()?;
        Some(options.tls().chain_expiry(stream.chain()?)?.time)
    }
}

impl Sample {
    /// Checks whether the member returned no status, and its metrics show that it rejects clients because it is
    /// unhealthy.
    pub fn is_unhealthy(&self) -> bool {
        let refuses = self.metrics.as_ref().and_then(|metrics| metrics.sum("decklog_refuses_clients"));
        self.state.is_err() && refuses > Some(0.0)
    }

    /// Checks whether the member may be starting or unhealthy, in which case `/readyz` could say why it does not serve.
    /// A starting member has metrics without a member ID.
    fn may_not_serve(&self) -> bool {
        matches!(self.state, Err(Failure::Connection(_) | Failure::Silent))
            || self.is_unhealthy()
            || (self.metrics.is_some() && self.member_id().is_none())
    }

    pub fn member_id(&self) -> Option<u64> {
        match &self.state {
            Ok(state) => Some(state.header().member_id),
            Err(_) => self.metrics.as_ref()?.member_id(),
        }
    }
}

impl MemberState {
    pub fn header(&self) -> pb::ResponseHeader {
        self.status.header.unwrap_or_default()
    }
}

async fn query_state(client: &EtcdClient, deadline: Instant) -> Result<MemberState, Error> {
    let limited = || client.with_timeout(Some(deadline.saturating_duration_since(Instant::now())));
    let MemberResponse { status, decklog, .. } =
        limited().run_with_timeout(MemberResponse::fetch(limited())).await?;
    let decklog_version = decklog.map(|response| response.decklog_version);
    let mut state = MemberState {
        status,
        decklog_version,
        members: Vec::new(),
        quotas: None,
        read: Err("it is a learner".to_owned()),
    };
    if state.status.is_learner {
        return Ok(state);
    }
    let list = limited().call(pb::MemberListRequest::default()).await;
    state.members = list.map(|list| list.members).unwrap_or_default();
    let read = limited().run_with_timeout(read(&limited())).await;
    state.read = read.map(|read| (state.members, state.status) = read).map_err(cause);
    if state.decklog_version.is_some() && state.read.is_ok() {
        let request = PrefixQuotasRequest { limit: MAX_QUOTAS, ..Default::default() };
        state.quotas = limited().call(request).await.ok();
    }
    Ok(state)
}

/// Performs a linearizable read, and returns the member list and the status after it. The read is a `MemberList`
/// request, because unlike a range, it requires no permission on any key.
pub(super) async fn read(client: &EtcdClient) -> Result<(Vec<pb::Member>, pb::StatusResponse), Error> {
    let members = client.call(pb::MemberListRequest { linearizable: true }).await?.members;
    Ok((members, client.call(pb::StatusRequest {}).await?))
}

fn cause(error: Error) -> String {
    if matches!(error, Error::DeadlineExceeded(_)) { TIMED_OUT.to_owned() } else { error.to_string() }
}

async fn with_deadline<T>(deadline: Instant, work: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    timeout_at(deadline, work)
        .await
        .unwrap_or_else(|_elapsed| Err(io::Error::new(ErrorKind::TimedOut, TIMED_OUT)))
}
