//! Builds the encoded requests for each workload (`Case`).

use bytes::Bytes;
use prost::Message;
use rand::rngs::SmallRng;
use rand::{Rng, RngExt, SeedableRng};

use super::{BenchOptions, Case};
use crate::wire::etcdserverpb as pb;
use crate::wire::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use crate::wire::etcdserverpb::request_op::Request as Operation;

pub const PUT: &str = "/etcdserverpb.KV/Put";
pub const RANGE: &str = "/etcdserverpb.KV/Range";
pub const TXN: &str = "/etcdserverpb.KV/Txn";
pub const AUTHENTICATE: &str = "/etcdserverpb.Auth/Authenticate";
pub const WATCH: &str = "/etcdserverpb.Watch/Watch";
pub const LEASE_GRANT: &str = "/etcdserverpb.Lease/LeaseGrant";
pub const KEEP_ALIVE: &str = "/etcdserverpb.Lease/LeaseKeepAlive";

pub const PREFIX: &[u8] = b"bench/";
/// In the `mixed` workload, one out of this many requests is a put, on average.
const MIXED_PUT_EVERY: u32 = 5;

/// Generates the requests of one client. The same seed produces the same requests.
pub struct RequestGenerator {
    case: Case,
    serializable: bool,
    count_only: bool,
    limit: u64,
    within: u64,
    revision: i64,
    key_size: usize,
    keys: u64,
    value: Bytes,
    login: Bytes,
    random: SmallRng,
}

impl RequestGenerator {
    pub fn new(options: &BenchOptions, client: u64) -> Self {
        let mut random = SmallRng::seed_from_u64(options.seed ^ (client << 32));
        let mut value = vec![0; options.value_size];
        random.fill_bytes(&mut value);
        let (name, password) = options.user.split().unwrap_or_default();
        let login = pb::AuthenticateRequest { name: name.to_owned(), password: password.to_owned() };
        Self {
            case: options.case,
            serializable: options.serializable,
            count_only: options.count_only,
            limit: options.limit,
            within: options.within,
            revision: options.revision,
            key_size: options.key_size,
            keys: match options.case {
                Case::WatchFanout | Case::WatchLatency => 1,
                Case::WatchKeys => options.clients.max(1) as u64,
                _ => options.keys.max(1),
            },
            value: value.into(),
            login: login.encode_to_vec().into(),
            random,
        }
    }

    /// Returns the gRPC method path and the encoded message of the next request.
    pub fn next(&mut self) -> (&'static str, Bytes) {
        let number = self.random.random_range(0..self.keys);
        match self.case {
            Case::Range => (RANGE, self.range(number)),
            Case::TxnPut => (TXN, self.txn(number)),
            Case::Mixed if !self.random.random_ratio(1, MIXED_PUT_EVERY) => (RANGE, self.range(number)),
            Case::RangeMany => (RANGE, self.range_many()),
            Case::Login => (AUTHENTICATE, self.login.clone()),
            _ => (PUT, self.put(number)),
        }
    }

    pub fn key(&self, number: u64) -> Bytes {
        let mut key = PREFIX.to_vec();
        let digits = format!("{number:0width$}", width = self.key_size.saturating_sub(PREFIX.len()));
        key.extend_from_slice(digits.as_bytes());
        key.into()
    }

    pub fn put(&self, number: u64) -> Bytes {
        let request =
            pb::PutRequest { key: self.key(number), value: self.value.clone(), ..Default::default() };
        request.encode_to_vec().into()
    }

    fn range(&self, number: u64) -> Bytes {
        let request =
            pb::RangeRequest { key: self.key(number), serializable: self.serializable, ..Default::default() };
        request.encode_to_vec().into()
    }

    fn range_many(&mut self) -> Bytes {
        let (mut key, mut range_end) = (Bytes::from_static(PREFIX), Bytes::from_static(b"bench0"));
        if self.limit > 0 {
            let first = self.random.random_range(0..=self.keys.saturating_sub(self.limit.max(self.within)));
            key = self.key(first);
            if self.within > 0 {
                range_end = self.key(first + self.within);
            }
        }
        let request = pb::RangeRequest {
            key,
            range_end,
            limit: i64::try_from(self.limit).unwrap_or(i64::MAX),
            revision: self.revision,
            serializable: self.serializable,
            count_only: self.count_only,
            ..Default::default()
        };
        request.encode_to_vec().into()
    }

    fn txn(&self, number: u64) -> Bytes {
        let key = self.key(number);
        let compare = pb::Compare {
            result: CompareResult::Greater.into(),
            target: CompareTarget::Version.into(),
            key: key.clone(),
            target_union: Some(TargetUnion::Version(-1)),
            ..Default::default()
        };
        let put = pb::PutRequest { key, value: self.value.clone(), ..Default::default() };
        let operation = pb::RequestOp { request: Some(Operation::RequestPut(put)) };
        pb::TxnRequest { compare: vec![compare], success: vec![operation], failure: Vec::new() }
            .encode_to_vec()
            .into()
    }

    /// Returns an encoded request that creates a watch on the key with this number.
    pub fn watch(&self, number: u64) -> Bytes {
        let create = pb::WatchCreateRequest { key: self.key(number), ..Default::default() };
        let union = pb::watch_request::RequestUnion::CreateRequest(create);
        pb::WatchRequest { request_union: Some(union) }.encode_to_vec().into()
    }
}
