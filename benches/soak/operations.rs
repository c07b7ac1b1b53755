//! The kinds of churn in the soak test. Each operation creates something, such as a key or a lease, and releases it
//! again, so a member should retain no memory for it.

use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use decklog::internal::net::Dialer;
use decklog::internal::wire::etcdserverpb as pb;
use decklog::internal::wire::etcdserverpb::auth_client::AuthClient;
use decklog::internal::wire::etcdserverpb::kv_client::KvClient;
use decklog::internal::wire::etcdserverpb::lease_client::LeaseClient;
use decklog::internal::wire::etcdserverpb::request_op::Request as Operation;
use decklog::internal::wire::etcdserverpb::watch_client::WatchClient;
use decklog::internal::wire::etcdserverpb::watch_request::RequestUnion;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;
use tonic::{Code, Request, Status, Streaming};

use crate::members::{PASSWORD, connect};
use crate::{LIMIT, POLL_INTERVAL};

/// One in this many leases is renewed once, gets a key, and is left to expire. One in this many keys is watched.
const RARE: u64 = 16;
/// The watchers that a client creates at once, and the keys that it replaces in one transaction.
const WATCHERS_AT_ONCE: u64 = 64;
const KEYS_AT_ONCE: u64 = 16;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Keys,
    Leases,
    Watches,
    Logins,
    Connections,
}

impl Kind {
    pub const ALL: [Self; 5] = [Self::Keys, Self::Leases, Self::Watches, Self::Logins, Self::Connections];

    pub fn name(self) -> String {
        format!("{self:?}").to_lowercase()
    }

    /// Returns how many operations of this kind to run. Logins and connections get a fortieth of `operations`, because
    /// a million password hashes or TLS handshakes would take hours. Leases get twice as many, because resident memory
    /// varies by about 4 MiB during lease churn, which is too close to what a million leaked IDs would add.
    pub fn count_for(self, operations: u64) -> u64 {
        match self {
            Self::Keys | Self::Watches => operations,
            Self::Leases => 2 * operations,
            Self::Logins | Self::Connections => operations / 40,
        }
    }
}

/// A client of one member. If it is used again, its connection and its streams stay open.
pub struct Client {
    channel: Channel,
    dialer: Dialer,
    watches: Option<(mpsc::Sender<pb::WatchRequest>, Streaming<pb::WatchResponse>)>,
    renewals: Option<(mpsc::Sender<pb::LeaseKeepAliveRequest>, Streaming<pb::LeaseKeepAliveResponse>)>,
    /// Whether the client outlives a step, and so cancels all its watchers. A short-lived client leaves some to be
    /// removed when its stream closes.
    is_long_lived: bool,
}

impl Client {
    pub fn long_lived(channel: Channel, dialer: Dialer) -> Self {
        Self { channel, dialer, watches: None, renewals: None, is_long_lived: true }
    }

    pub fn short_lived(channel: Channel, dialer: Dialer) -> Self {
        Self { is_long_lived: false, ..Self::long_lived(channel, dialer) }
    }

    /// Runs one operation for each number. An operation that fails, as in an election, is repeated on new streams.
    pub async fn run(&mut self, kind: Kind, numbers: Range<u64>) {
        let step = match kind {
            Kind::Keys => KEYS_AT_ONCE,
            Kind::Watches => WATCHERS_AT_ONCE,
            _ => 1,
        };
        let end = numbers.end;
        for number in numbers.step_by(step as usize) {
            let started = Instant::now();
            while let Err(status) =
                tokio::time::timeout(LIMIT, self.attempt(kind, number..end.min(number + step), end))
                    .await
                    .expect("it ends")
            {
                assert!(started.elapsed() < LIMIT, "{kind:?}: {status:?}");
                (self.watches, self.renewals) = (None, None);
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        }
    }

    /// Runs the operations for `numbers` once. `end` is one past this client's last number.
    async fn attempt(&mut self, kind: Kind, numbers: Range<u64>, end: u64) -> Result<(), Status> {
        match kind {
            Kind::Keys => replace_keys(self.channel.clone(), numbers, end).await,
            Kind::Leases => self.use_lease(numbers.start).await,
            Kind::Watches => self.watch(numbers).await,
            Kind::Logins => log_in(self.channel.clone()).await,
            Kind::Connections => read(connect(self.dialer.clone()), None).await,
        }
    }

    async fn use_lease(&mut self, number: u64) -> Result<(), Status> {
        let mut leases = LeaseClient::new(self.channel.clone());
        let id = leases.lease_grant(pb::LeaseGrantRequest { ttl: 5, id: 0 }).await?.into_inner().id;
        let result = if number.is_multiple_of(RARE) {
            self.renew(id).await?;
            KvClient::new(self.channel.clone()).put(put(number, id)).await.map(drop)
        } else {
            leases.lease_revoke(pb::LeaseRevokeRequest { id }).await.map(drop)
        };
        // On a busy machine, the lease may have expired already.
        result.or_else(|status| if status.code() == Code::NotFound { Ok(()) } else { Err(status) })
    }

    async fn renew(&mut self, id: i64) -> Result<(), Status> {
        if self.renewals.is_none() {
            let (requests, queue) = mpsc::channel(1);
            let opened =
                LeaseClient::new(self.channel.clone()).lease_keep_alive(ReceiverStream::new(queue)).await?;
            self.renewals = Some((requests, opened.into_inner()));
        }
        let (requests, responses) = self.renewals.as_mut().expect("the stream is open");
        requests.send(pb::LeaseKeepAliveRequest { id }).await.map_err(stream_closed)?;
        responses.message().await?.map(drop).ok_or_else(|| stream_closed("no response"))
    }

    /// Watches keys and ranges, and cancels the watchers again.
    async fn watch(&mut self, numbers: Range<u64>) -> Result<(), Status> {
        if self.watches.is_none() {
            let (requests, queue) = mpsc::channel(2 * WATCHERS_AT_ONCE as usize);
            let opened = WatchClient::new(self.channel.clone()).watch(ReceiverStream::new(queue)).await?;
            self.watches = Some((requests, opened.into_inner()));
        }
        let ((requests, responses), mut expected) = (self.watches.as_mut().expect("the stream is open"), 0);
        for number in numbers {
            let range_end =
                if number % 2 == 0 { Vec::new() } else { [&key(number)[..], b"~"].concat() }.into();
            let watch_id = number.cast_signed() + 1;
            let create =
                pb::WatchCreateRequest { key: key(number), range_end, watch_id, ..Default::default() };
            let cancel = RequestUnion::CancelRequest(pb::WatchCancelRequest { watch_id });
            let cancel = (self.is_long_lived || !number.is_multiple_of(RARE)).then_some(cancel);
            for request in std::iter::once(RequestUnion::CreateRequest(create)).chain(cancel) {
                requests
                    .send(pb::WatchRequest { request_union: Some(request) })
                    .await
                    .map_err(stream_closed)?;
                expected += 1;
            }
        }
        for _ in 0..expected {
            let response = responses.message().await?.ok_or_else(|| stream_closed("no response"))?;
            assert!(response.created != response.canceled, "{response:?}");
        }
        Ok(())
    }
}

/// Watches one in `RARE` keys, until the future is dropped or the stream fails. Adds the number of received events to
/// `events`.
pub async fn watch_rare_keys(channel: Channel, events: &AtomicU64) -> Result<(), Status> {
    let (key, range_end) = ("churn/0/".into(), "churn/00".into());
    let create = pb::WatchCreateRequest { key, range_end, prev_kv: true, ..Default::default() };
    let request = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    let mut responses = WatchClient::new(channel).watch(tokio_stream::once(request)).await?.into_inner();
    while let Some(response) = responses.message().await?.filter(|response| !response.canceled) {
        events.fetch_add(response.events.len() as u64, Ordering::Relaxed);
    }
    Ok(())
}

fn stream_closed(cause: impl std::fmt::Display) -> Status {
    Status::aborted(format!("the stream has ended: {cause}"))
}

fn key(number: u64) -> bytes::Bytes {
    format!("churn/{}/{number}", number % RARE).into()
}

fn put(number: u64, lease: i64) -> pb::PutRequest {
    pb::PutRequest { key: key(number), value: vec![b'v'; 100].into(), lease, ..Default::default() }
}

/// Writes the keys for `numbers`, and deletes the keys of the previous call. The last call also deletes the keys that
/// it wrote.
async fn replace_keys(channel: Channel, numbers: Range<u64>, end: u64) -> Result<(), Status> {
    let delete = |number| {
        Operation::RequestDeleteRange(pb::DeleteRangeRequest { key: key(number), ..Default::default() })
    };
    let previous = (numbers.start.saturating_sub(KEYS_AT_ONCE)..numbers.start).map(delete);
    let puts = numbers.clone().map(|number| Operation::RequestPut(put(number, 0)));
    transact(channel.clone(), previous.chain(puts)).await?;
    if numbers.end == end { transact(channel, numbers.map(delete)).await } else { Ok(()) }
}

async fn transact(channel: Channel, operations: impl Iterator<Item = Operation>) -> Result<(), Status> {
    let success = operations.map(|operation| pb::RequestOp { request: Some(operation) }).collect();
    KvClient::new(channel).txn(pb::TxnRequest { success, ..Default::default() }).await.map(drop)
}

async fn log_in(channel: Channel) -> Result<(), Status> {
    let request = pb::AuthenticateRequest { name: "root".to_owned(), password: PASSWORD.to_owned() };
    let token = AuthClient::new(channel.clone()).authenticate(request).await?.into_inner().token;
    read(channel, Some(token)).await
}

pub async fn read(channel: Channel, token: Option<String>) -> Result<(), Status> {
    let mut request = Request::new(pb::RangeRequest { key: "last".into(), ..Default::default() });
    if let Some(token) = token {
        request.metadata_mut().insert("token", token.parse().expect("a token is ASCII"));
    }
    KvClient::new(channel).range(request).await.map(drop)
}
