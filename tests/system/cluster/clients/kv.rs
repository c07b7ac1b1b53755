//! A load client that sends puts, deletions, transactions and reads for the keys that all clients share.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use decklog::internal::wire::etcdserverpb as pb;
use decklog::internal::wire::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use decklog::internal::wire::etcdserverpb::kv_client::KvClient;
use decklog::internal::wire::etcdserverpb::request_op::Request as Op;
use rand::RngExt;
use rand::rngs::SmallRng;
use tonic::Status;
use tonic::transport::Channel;

use super::{KEYS, PREFIX, PREFIX_END};
use crate::cluster::let_time_pass;
use crate::cluster::recorder::{Caller, Recorder};

/// The longest pause between requests. It leaves processor time for other processes.
const MAX_PAUSE_MS: u64 = 8;
const PAUSE_AFTER_FAILURE: Duration = Duration::from_millis(20);
/// How far a historical read may go back from the newest revision.
const MAX_REVISIONS_BACK: i64 = 300;

pub struct KvLoad {
    pub caller: Caller,
    pub kv: KvClient<Channel>,
    pub random: SmallRng,
    pub recorder: Arc<Recorder>,
    pub values_written: u64,
    /// The revision of each key when this client last saw it.
    pub seen_revisions: BTreeMap<String, i64>,
}

impl KvLoad {
    pub async fn run(mut self) {
        while !self.recorder.is_stopped() {
            let pause = match self.send_request().await {
                Ok(()) => Duration::from_millis(self.random.random_range(0..MAX_PAUSE_MS)),
                Err(_recorded) => PAUSE_AFTER_FAILURE,
            };
            let_time_pass(pause).await;
        }
    }

    async fn send_request(&mut self) -> Result<(), Status> {
        match self.random.random_range(0..100) {
            0..32 => self.put().await,
            32..52 => self.get().await,
            52..66 => self.range().await,
            66..80 => self.compare_and_swap().await,
            80..88 => self.write_several().await,
            _ => self.delete().await,
        }
    }

    fn key(&mut self) -> String {
        format!("{PREFIX}{}", self.random.random_range(0..KEYS))
    }

    /// A value that no other write has.
    fn value(&mut self) -> String {
        self.values_written += 1;
        format!("{}.{}", self.caller.client, self.values_written)
    }

    async fn put(&mut self) -> Result<(), Status> {
        let request = pb::PutRequest {
            key: self.key().into(),
            value: self.value().into(),
            prev_kv: self.random.random(),
            ..pb::PutRequest::default()
        };
        self.recorder.record(self.caller, (&request).into(), self.kv.put(request)).await.map(drop)
    }

    async fn get(&mut self) -> Result<(), Status> {
        let key = self.key();
        let request = pb::RangeRequest { key: key.clone().into(), ..pb::RangeRequest::default() };
        let response = self.recorder.record(self.caller, (&request).into(), self.kv.range(request)).await?;
        let found =
            response.kvs.first().map_or(0, |pair| pair.decode().expect("the pair is valid").mod_revision);
        self.seen_revisions.insert(key, found);
        Ok(())
    }

    /// Reads the range of shared keys with a linearizable read, a serializable read, or a read at an older revision.
    async fn range(&mut self) -> Result<(), Status> {
        let mut request = pb::RangeRequest {
            key: PREFIX.into(),
            range_end: PREFIX_END.into(),
            limit: self.random.random_range(0..KEYS as i64),
            serializable: self.random.random(),
            ..pb::RangeRequest::default()
        };
        if self.random.random_range(0..4) == 0 {
            let newest = self.recorder.acknowledged();
            request.revision = self.random.random_range((newest - MAX_REVISIONS_BACK).max(1)..=newest);
            // A member that is behind may not have this revision yet.
            request.serializable = false;
        }
        self.recorder.record(self.caller, (&request).into(), self.kv.range(request)).await.map(drop)
    }

    /// Puts a key if it has not changed since this client last saw it. Otherwise reads it.
    async fn compare_and_swap(&mut self) -> Result<(), Status> {
        let key = self.key();
        let compare = pb::Compare {
            result: CompareResult::Equal as i32,
            target: CompareTarget::Mod as i32,
            key: key.clone().into(),
            target_union: Some(TargetUnion::ModRevision(self.seen_revisions.get(&key).copied().unwrap_or(0))),
            ..pb::Compare::default()
        };
        let put = pb::PutRequest {
            key: key.clone().into(),
            value: self.value().into(),
            ..pb::PutRequest::default()
        };
        let get = pb::RangeRequest { key: key.clone().into(), ..pb::RangeRequest::default() };
        let request = pb::TxnRequest {
            compare: vec![compare],
            success: vec![op(Op::RequestPut(put))],
            failure: vec![op(Op::RequestRange(get))],
        };
        let response = self.recorder.record(self.caller, (&request).into(), self.kv.txn(request)).await?;
        if response.succeeded {
            self.seen_revisions.insert(key, response.header.expect("the response has a header").revision);
        }
        Ok(())
    }

    /// Two puts and a deletion in one transaction.
    async fn write_several(&mut self) -> Result<(), Status> {
        let first = self.random.random_range(0..KEYS);
        let key = |offset: usize| format!("{PREFIX}{}", (first + offset) % KEYS);
        let puts = [key(0), key(1)].map(|key| {
            let value = self.value().into();
            op(Op::RequestPut(pb::PutRequest { key: key.into(), value, ..pb::PutRequest::default() }))
        });
        let delete = pb::DeleteRangeRequest { key: key(2).into(), ..pb::DeleteRangeRequest::default() };
        let mut success = puts.to_vec();
        success.push(op(Op::RequestDeleteRange(delete)));
        let request = pb::TxnRequest { success, ..pb::TxnRequest::default() };
        self.recorder.record(self.caller, (&request).into(), self.kv.txn(request)).await.map(drop)
    }

    async fn delete(&mut self) -> Result<(), Status> {
        let request = pb::DeleteRangeRequest {
            key: self.key().into(),
            prev_kv: true,
            ..pb::DeleteRangeRequest::default()
        };
        self.recorder.record(self.caller, (&request).into(), self.kv.delete_range(request)).await.map(drop)
    }
}

fn op(request: Op) -> pb::RequestOp {
    pb::RequestOp { request: Some(request) }
}
