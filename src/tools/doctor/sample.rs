//! Asks one server for its state, within a time limit.
//!
//! No call here adds an entry to the log, except for the login. That rules out the list of alarms, `AuthStatus` and
//! `/health`, which some or all versions of etcd answer through their log.

use std::io;
use std::time::{Duration, SystemTime};

use tokio::time::{Instant, timeout_at};
use tonic::Code;

use super::scrape::Scrape;
use crate::net::client::{ChannelOptions, Error, EtcdClient, NotReady};
use crate::net::{HttpConnection, Target};
use crate::wire::etcdserverpb as pb;
use crate::wire::moving::MoveStatusRequest;

/// A run has three rounds of samples and one pause, which together must stay below 30 seconds.
const SAMPLE_LIMIT: Duration = Duration::from_secs(7);
const MAX_PAGE_BYTES: usize = 16 << 20;
const TOO_LATE: &str = "no answer in time";

#[derive(Clone)]
pub(super) struct Sample {
    pub taken: Instant,
    pub state: Result<State, Failure>,
    pub metrics: Option<Scrape>,
    /// The end of the certificate that the server has presented.
    pub certificate_end: Option<SystemTime>,
}

/// The answers by gRPC.
#[derive(Clone)]
pub(super) struct State {
    pub status: pb::StatusResponse,
    /// `None` for etcd.
    pub decklog_version: Option<String>,
    /// Empty if the server refuses to list them, as a learner does.
    pub members: Vec<pb::Member>,
    /// The result of a linearizable read. If it has succeeded, the other fields are from after it.
    pub read: Result<(), String>,
}

/// Why a server has not given its state.
#[derive(Clone)]
pub(super) enum Failure {
    Connection(String),
    /// The member has not finished its start, or is sick.
    NotServing(NotReady),
    /// The server speaks gRPC, but the login or a call has failed.
    Call(String),
    /// The doctor may not ask, which says nothing about the member's health.
    NotAllowed(String),
}

/// The way to one server.
pub(super) struct Probe {
    pub url: String,
    pub target: Target,
    /// The error says why the server is asked only by HTTP, which carries no password or token.
    pub client: Result<EtcdClient, String>,
}

impl Probe {
    pub async fn sample(&self, options: &ChannelOptions) -> Sample {
        let taken = Instant::now();
        let deadline = taken + SAMPLE_LIMIT;
        let (mut state, page, certificate_end) = tokio::join!(
            self.state(options, deadline),
            before(deadline, self.get(options, "/metrics")),
            timeout_at(deadline, self.certificate_end(options)),
        );
        // The system accepts connections even for a frozen process, so only a missing page reveals one that is not called.
        if self.client.is_err() && page.as_ref().is_err_and(|error| error.to_string() == TOO_LATE) {
            state = Err(Failure::Connection(format!("{}: {TOO_LATE}", self.url)));
        }
        let metrics = page.ok().and_then(|text| Scrape::parse(&text));
        let mut sample = Sample { taken, state, metrics, certificate_end: certificate_end.ok().flatten() };
        if sample.may_not_serve()
            && let Ok(Some(reason)) =
                timeout_at(deadline, NotReady::ask_without_limit(&self.target, options.tls())).await
        {
            sample.state = Err(Failure::NotServing(reason));
        }
        // Behind a load balancer, the metrics may be those of another member.
        let id = sample.member_id();
        sample.metrics.take_if(|metrics| metrics.member_id() != id);
        sample
    }

    async fn state(&self, options: &ChannelOptions, deadline: Instant) -> Result<State, Failure> {
        let unreachable = |error| Failure::Connection(format!("{}: {error}", self.url));
        let client = match &self.client {
            Ok(client) => client,
            Err(reason) => {
                before(deadline, options.stream(&self.target)).await.map_err(unreachable)?;
                return Err(Failure::NotAllowed(reason.clone()));
            }
        };
        // A connection of its own tells a server that is down from one that cannot finish a login.
        before(deadline, options.connect(&self.target)).await.map_err(unreachable)?;
        ask(client, deadline).await.map_err(|error| match error {
            Error::Refused(status) if status.code() == Code::PermissionDenied => {
                Failure::NotAllowed("It gives its status only to root, so use --user root".to_owned())
            }
            Error::Refused(status) if status.code() == Code::Unimplemented => {
                unreachable(io::Error::other("the server does not have the etcd v3 API: check the port"))
            }
            Error::TooLate(_) => Failure::Call(TOO_LATE.to_owned()),
            error => Failure::Call(error.to_string()),
        })
    }

    async fn get(&self, options: &ChannelOptions, path: &str) -> io::Result<String> {
        let mut connection = HttpConnection::open(&self.target, options.tls()).await?;
        Ok(String::from_utf8_lossy(connection.get(path, MAX_PAGE_BYTES).await?.body()).into_owned())
    }

    async fn certificate_end(&self, options: &ChannelOptions) -> Option<SystemTime> {
        let stream = options.stream(self.target.is_secure().then_some(&self.target)?).await.ok()?;
        Some(options.tls().end_of(stream.chain()?)?.time)
    }
}

impl Sample {
    /// Whether it has given no state, and its metrics show that it is sick.
    pub fn is_sick(&self) -> bool {
        let refuses = self.metrics.as_ref().and_then(|metrics| metrics.sum("decklog_refuses_clients"));
        self.state.is_err() && refuses > Some(0.0)
    }

    /// A member that starts has metrics without an id.
    fn may_not_serve(&self) -> bool {
        matches!(self.state, Err(Failure::Connection(_)))
            || self.is_sick()
            || (self.metrics.is_some() && self.member_id().is_none())
    }

    pub fn member_id(&self) -> Option<u64> {
        match &self.state {
            Ok(state) => Some(state.header().member_id),
            Err(_) => self.metrics.as_ref()?.member_id(),
        }
    }
}

impl State {
    pub fn header(&self) -> pb::ResponseHeader {
        self.status.header.unwrap_or_default()
    }
}

async fn ask(client: &EtcdClient, deadline: Instant) -> Result<State, Error> {
    let limited = || client.with_limit(Some(deadline.saturating_duration_since(Instant::now())));
    let status = limited().call(pb::StatusRequest {}).await?;
    let decklog_version = match limited().call(MoveStatusRequest {}).await {
        Err(Error::Refused(status)) if status.code() == Code::Unimplemented => None,
        answer => Some(answer?.decklog_version),
    };
    let mut state =
        State { status, decklog_version, members: Vec::new(), read: Err("it is a learner".to_owned()) };
    if state.status.is_learner {
        return Ok(state);
    }
    let list = limited().call(pb::MemberListRequest::default()).await;
    state.members = list.map(|list| list.members).unwrap_or_default();
    // Unlike a range, this linearizable read needs no right to any key.
    let read = async {
        state.members = limited().call(pb::MemberListRequest { linearizable: true }).await?.members;
        state.status = limited().call(pb::StatusRequest {}).await?;
        Ok(())
    };
    state.read = read.await.map_err(|error| match error {
        Error::TooLate(_) => TOO_LATE.to_owned(),
        error => error.to_string(),
    });
    Ok(state)
}

async fn before<T>(deadline: Instant, work: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    timeout_at(deadline, work).await.unwrap_or_else(|_elapsed| Err(io::Error::other(TOO_LATE)))
}
