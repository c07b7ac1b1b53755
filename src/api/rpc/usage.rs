//! The services that report space by prefix, load by prefix and client, and prefix quotas. This module also counts the
//! requests for the load report.

use bytes::Bytes;
use http::Extensions;
use prost::Message;
use tonic::{Request, Response, Status};

use super::{CallContext, KvService};
use crate::base::budget::{Account, Lane};
use crate::base::{long_work, prefix};
use crate::client_error::ClientError;
use crate::state::auth::Access;
use crate::state::command::Kind;
use crate::state::mvcc::MAX_NAME_BYTES;
use crate::telemetry::load::counted_prefix;
use crate::wire::console::quotas_server::Quotas;
use crate::wire::console::{PrefixQuotasRequest, PrefixQuotasResponse};
use crate::wire::etcdserverpb as pb;
use crate::wire::etcdserverpb::request_op::Request as Operation;
use crate::wire::usage::usage_server::Usage;
use crate::wire::usage::{LoadRequest, LoadResponse, SpaceRequest, SpaceResponse, Traffic};

const MAX_ROWS: usize = 1000;

#[tonic::async_trait]
impl Usage for KvService {
    async fn space(&self, request: Request<SpaceRequest>) -> Result<Response<SpaceResponse>, Status> {
        let (_, extensions, SpaceRequest { prefix, limit, overview }) = request.into_parts();
        let limit = row_limit(limit, 100);
        let identity = self.guard.identify(&extensions).await.map_err(ClientError::from)?;
        let spans = self.guard.auth.now().readable(&identity).map_err(ClientError::from)?;
        let account = Account::of(&extensions);
        let _permit = account.take(Lane::Responses, limit * MAX_NAME_BYTES).await?;
        // A connection runs one scan for space usage at a time, because each scan may read the whole key index.
        let _scan_guard = account.lock_scan().await;
        let (reader, headers) = (self.reader.clone(), self.headers.clone());
        let scan = move || {
            let snapshot = reader.snapshot();
            let space = match overview {
                true => snapshot.space_overview(&prefix, &spans, limit),
                false => snapshot.space(&prefix, &spans, limit),
            };
            Response::new(SpaceResponse { header: Some(headers.at(snapshot.revision())), ..space })
        };
        long_work::read(scan).await
    }

    async fn load(&self, request: Request<LoadRequest>) -> Result<Response<LoadResponse>, Status> {
        let (_, extensions, LoadRequest { prefix, limit }) = request.into_parts();
        let limit = row_limit(limit, 20);
        let identity = self.guard.identify(&extensions).await.map_err(ClientError::from)?;
        let (auth, counter) = (self.guard.auth.clone(), self.metrics.load().clone());
        auth.now().check_user(&identity).map_err(ClientError::from)?;
        let header = Some(self.headers.now());
        let report = move || {
            let (users, recent) = (auth.now(), counter.recent());
            let may_read = |counted: &[u8]| {
                let ((key, end), zero) = (prefix::span(counted), Bytes::from_static(&[0]));
                // Keys cannot be empty, so a permission for all keys starts at the key `\0`.
                users.check(&identity, (&key).max(&zero), end.as_ref().unwrap_or(&zero), Access::Read).is_ok()
            };
            let mut prefixes = recent.prefixes(&prefix, may_read);
            // An empty report would claim that the prefix is idle, although its traffic is counted at a higher level.
            if prefixes.is_empty() && counted_prefix(&prefix) != prefix {
                return Err(Status::invalid_argument(format!(
                    "load is not counted at this level, but only for whole path segments, three at most; use the prefix \"{}\"",
                    prefix::printable(counted_prefix(&prefix))
                )));
            }
            let mut clients =
                if users.check_admin(&identity).is_ok() { recent.clients() } else { Vec::new() };
            prefixes.truncate(limit);
            clients.truncate(limit);
            Ok(Response::new(LoadResponse { header, seconds: recent.time.as_secs_f64(), prefixes, clients }))
        };
        let _scan_guard = Account::of(&extensions).lock_scan().await;
        long_work::read(report).await?
    }
}

#[tonic::async_trait]
impl Quotas for KvService {
    async fn prefix_quotas(
        &self,
        request: Request<PrefixQuotasRequest>,
    ) -> Result<Response<PrefixQuotasResponse>, Status> {
        let (_, extensions, PrefixQuotasRequest { prefix, limit }) = request.into_parts();
        let (limit, account, reader) = (row_limit(limit, 100), Account::of(&extensions), self.reader.clone());
        let identity = self.guard.identify(&extensions).await.map_err(ClientError::from)?;
        let spans = self.guard.auth.now().readable(&identity).map_err(ClientError::from)?;
        let _permit = account.take(Lane::Responses, limit * MAX_NAME_BYTES).await?;
        let _scan_guard = account.lock_scan().await;
        let quotas = self.prefix_quotas.clone();
        let scan = move || Some(reader.snapshot().fullest_quotas(quotas.as_deref()?, &prefix, &spans, limit));
        Ok(Response::new(long_work::read(scan).await?.unwrap_or_default()))
    }
}

fn row_limit(limit: i64, default: usize) -> usize {
    usize::try_from(limit).ok().filter(|limit| *limit > 0).unwrap_or(default).min(MAX_ROWS)
}

/// Counts KV calls for the report of load by prefix and client. Only authorized calls are counted, so an unauthorized
/// client cannot inject key names into that report.
impl KvService {
    pub(super) async fn count_read(&self, extensions: &Extensions, key: &[u8], read_bytes: usize) {
        self.count(
            extensions,
            key,
            Traffic { reads: 1, read_bytes: read_bytes as i64, ..Traffic::default() },
        )
        .await;
    }

    pub(super) async fn count_write(&self, extensions: &Extensions, kind: &Kind) {
        let (key, bytes) = match kind {
            Kind::Put(put) => (&put.key[..], put.encoded_len()),
            Kind::DeleteRange(delete) => (&delete.key[..], delete.encoded_len()),
            Kind::Txn(txn) => (first_key(txn).map_or(&[][..], |key| key), txn.encoded_len()),
            _ => return,
        };
        self.count(extensions, key, Traffic { writes: 1, written_bytes: bytes as i64, ..Traffic::default() })
            .await;
    }

    pub(super) async fn count(&self, extensions: &Extensions, key: &[u8], traffic: Traffic) {
        let caller = extensions.get::<CallContext>().map(|context| &context.caller);
        let address = caller.and_then(|caller| caller.address);
        if !self.metrics.load().count(key, address, &traffic) || address.is_none() {
            return;
        }
        let user = Box::pin(self.guard.identify(extensions)).await.unwrap_or_default().user;
        let certificate = caller.and_then(|caller| caller.certificate.as_ref()).filter(|_| user.is_empty());
        self.metrics.load().set_user(address, certificate.map_or(user, |cert| cert.common_name.clone()));
    }
}

/// Returns the key to which the load of a whole transaction is attributed: that of its first operation, or else of its
/// first comparison.
pub(super) fn first_key(txn: &pb::TxnRequest) -> Option<&Bytes> {
    let mut operations = txn.success.iter().chain(&txn.failure);
    let of_operation = operations.find_map(|operation| match operation.request.as_ref()? {
        Operation::RequestRange(range) => Some(&range.key),
        Operation::RequestPut(put) => Some(&put.key),
        Operation::RequestDeleteRange(delete) => Some(&delete.key),
        Operation::RequestTxn(nested) => first_key(nested),
    });
    of_operation.or_else(|| txn.compare.first().map(|compare| &compare.key))
}
