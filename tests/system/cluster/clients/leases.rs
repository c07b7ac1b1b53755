//! A load client that grants leases with one key each. It keeps each lease alive for a while, and then revokes it or
//! lets it expire. It checks that neither the lease nor its key disappears before the TTL has passed.

use std::sync::Arc;
use std::time::Duration;

use decklog::internal::wire::etcdserverpb as pb;
use decklog::internal::wire::etcdserverpb::kv_client::KvClient;
use decklog::internal::wire::etcdserverpb::lease_client::LeaseClient;
use rand::RngExt;
use rand::rngs::SmallRng;
use tonic::transport::Channel;
use tonic::{Code, Status};

use crate::checker::history::Request;
use crate::cluster::let_time_pass;
use crate::cluster::recorder::{Caller, Recorder};

const TTL_SECONDS: i64 = 2;
const PAUSE: Duration = Duration::from_millis(150);
const REVOKE_TIMEOUT: Duration = Duration::from_secs(60);

pub struct LeaseLoad {
    pub caller: Caller,
    pub kv: KvClient<Channel>,
    pub lease: LeaseClient<Channel>,
    pub random: SmallRng,
    pub recorder: Arc<Recorder>,
    pub leases_granted: i64,
}

impl LeaseLoad {
    pub async fn run(mut self) {
        let mut ids_to_revoke = Vec::new();
        while !self.recorder.is_stopped() {
            self.leases_granted += 1;
            let id = i64::try_from(self.caller.client).expect("there are few clients") * 1000
                + self.leases_granted;
            // A lease may remain until it expires, or exist although its grant returned an error.
            ids_to_revoke.push(id);
            if let Err(_recorded) = self.use_lease(id).await {
                let_time_pass(PAUSE).await;
            }
        }
        let all_revoked = tokio::time::timeout(REVOKE_TIMEOUT, async {
            for id in ids_to_revoke {
                while self.revoke(id).await.is_err_and(|status| status.code() != Code::NotFound) {
                    let_time_pass(PAUSE).await;
                }
            }
        });
        assert!(all_revoked.await.is_ok(), "some leases could not be revoked in time");
    }

    async fn use_lease(&mut self, id: i64) -> Result<(), Status> {
        let sent_ns = self.recorder.now_ns();
        let request = pb::LeaseGrantRequest { id, ttl: TTL_SECONDS };
        let operation = Request::LeaseGrant { id, ttl_seconds: TTL_SECONDS };
        let granted = self.recorder.record(self.caller, operation, self.lease.lease_grant(request)).await?;
        let mut expires_ns = expiry_ns(sent_ns, granted.ttl);
        let key = format!("lease-{id}");
        let put = pb::PutRequest { key: key.clone().into(), lease: id, ..pb::PutRequest::default() };
        let put = self.recorder.record(self.caller, (&put).into(), self.kv.put(put)).await;
        if let Err(status) = put {
            self.check_lifetime(status.code() != Code::NotFound, id, expires_ns);
            return Err(status);
        }
        for _ in 0..self.random.random_range(0..20) {
            let_time_pass(PAUSE).await;
            let sent_ns = self.recorder.now_ns();
            let ttl = self.keep_alive(id).await?;
            self.check_lifetime(ttl > 0, id, expires_ns);
            if ttl <= 0 {
                return Ok(());
            }
            expires_ns = expiry_ns(sent_ns, ttl);
            let request = pb::RangeRequest { key: key.clone().into(), ..pb::RangeRequest::default() };
            let found = self.recorder.record(self.caller, (&request).into(), self.kv.range(request)).await?;
            self.check_lifetime(found.count == 1, id, expires_ns);
        }
        match self.random.random() {
            true => self.revoke(id).await,
            false => Ok(()),
        }
    }

    /// Panics if a lease has disappeared before `expires_ns`.
    fn check_lifetime(&self, exists: bool, id: i64, expires_ns: u64) {
        let now_ns = self.recorder.now_ns();
        assert!(
            exists || now_ns > expires_ns,
            "lease {id} disappeared {} ms too early",
            (expires_ns - now_ns) / 1_000_000
        );
    }

    async fn keep_alive(&mut self, id: i64) -> Result<i64, Status> {
        let requests = tokio_stream::once(pb::LeaseKeepAliveRequest { id });
        let first = async {
            let mut responses = self.lease.lease_keep_alive(requests).await?.into_inner();
            let response = responses.message().await?;
            response.map(tonic::Response::new).ok_or_else(|| Status::unavailable("the stream ended"))
        };
        Ok(self.recorder.record(self.caller, Request::LeaseKeepAlive { id }, first).await?.ttl)
    }

    async fn revoke(&mut self, id: i64) -> Result<(), Status> {
        let revoked = self.lease.lease_revoke(pb::LeaseRevokeRequest { id });
        self.recorder.record(self.caller, Request::LeaseRevoke { id }, revoked).await.map(drop)
    }
}

fn expiry_ns(sent_ns: u64, ttl_seconds: i64) -> u64 {
    sent_ns + u64::try_from(ttl_seconds).expect("the TTL of a granted lease is positive") * 1_000_000_000
}
