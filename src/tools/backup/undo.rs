//! `decklog restore --into`, which writes keys from an earlier restore point or snapshot into a running cluster, as new
//! writes. It deletes nothing. It first compares the old keys with the cluster, and makes each write conditional on its
//! key not having changed since that comparison.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use serde_json::json;
use tonic::{Code, Status};

use super::Error;
use super::restore_report::RestoreReport;
use super::selection::Selection;
use crate::base::prefix_quota;
use crate::client_error::ClientError;
use crate::net::client::{self, ConnectionArguments, EtcdClient};
use crate::state::lease::{MAX_TTL, StoredLease};
use crate::storage::{Table, TableWrite};
use crate::tools::runtime::block_on;
use crate::tools::terminal;
use crate::wire::KeyValue;
use crate::wire::etcdserverpb::{self as pb, compare, request_op};

const KEYS_PER_PAGE: i64 = 500;
const MAX_CONCURRENT_WRITES: usize = 32;
/// How many times a key's lease is granted before the restore of that key gives up. In a slow cluster, a short lease
/// can expire between its grant and the put.
const GRANTS_PER_KEY: usize = 3;
const TOO_LARGE_HINT: &str = "A conditional write is larger than the original put. Increase \
                              --max-request-bytes on the members and for this command, then retry.";

pub(super) struct Undo<'a> {
    pub connection: &'a ConnectionArguments,
    pub selection: &'a Selection,
    pub report: RestoreReport,
    pub overwrites: bool,
    pub is_dry_run: bool,
    /// The backup's last revision, set only if the user selected no restore point. The command then refuses to
    /// overwrite newer values, because the backup may have stopped long ago.
    pub implicit_end: Option<i64>,
}

/// The comparison of the selected keys at the restore point with those in the running cluster.
#[derive(Default)]
struct KeyDiff {
    /// The old key-value pairs that are deleted or changed in the cluster, each with its key's current mod revision, or
    /// 0 if the key is deleted.
    to_restore: BTreeMap<Bytes, (KeyValue, i64)>,
    /// Keys in the cluster that did not exist at the restore point.
    added: BTreeSet<Bytes>,
    equal: BTreeSet<Bytes>,
}

impl Undo<'_> {
    /// Compares the selected `pairs` with the cluster, reports the differences and writes the keys back. `rows` have the
    /// TTLs of their leases.
    pub fn run(&self, pairs: Vec<KeyValue>, rows: Vec<TableWrite>) -> Result<(), Error> {
        let to_restore = pairs.into_iter().map(|pair| (pair.key.clone(), (pair, 0))).collect();
        let mut diff = KeyDiff { to_restore, ..KeyDiff::default() };
        let work = async {
            let client = self.connection.client(terminal::prompt_password).await?;
            for range in self.selection.ranges() {
                read_range(&client, range, |live| diff.add(live)).await?;
            }
            self.show(&diff);
            diff.to_restore.retain(|_, (_, revision)| *revision == 0 || self.overwrites);
            if let Some(end) = self.implicit_end
                && diff.to_restore.values().any(|(_, revision)| *revision > end)
            {
                return Err(Error::NewerThanBackup(end));
            }
            if !self.is_dry_run {
                let pairs = diff.to_restore.into_values().collect();
                return write_pairs(self.report, &client, &lease_ttls(rows), pairs).await;
            }
            let keys = diff.to_restore.len();
            let text = format!("Nothing was written. Keys to restore: {keys}");
            self.report.line("result", &text, json!({ "keys": keys, "dry_run": true }));
            Ok(())
        };
        block_on(work).map_err(Error::Runtime)?
    }

    fn show(&self, diff: &KeyDiff) {
        for (key, (_, revision)) in &diff.to_restore {
            let status = match revision {
                0 => "deleted, to put back",
                _ if self.overwrites => "changed, to replace",
                _ => "changed, stays",
            };
            self.report.key(status, key, None);
        }
        diff.added.iter().for_each(|key| self.report.key("new, stays", key, None));
        self.report.note(&format!("Unchanged keys: {}", diff.equal.len()));
        if !self.overwrites && diff.to_restore.values().any(|(_, revision)| *revision != 0) {
            self.report.note("To also replace the changed keys, add --overwrite.");
        }
    }
}

impl KeyDiff {
    /// Compares one key-value pair from the cluster with the old state. The same key may be passed twice, because the
    /// selected ranges may overlap.
    fn add(&mut self, live: &KeyValue) {
        let key = Bytes::copy_from_slice(&live.key);
        match self.to_restore.get_mut(&key) {
            Some((old, revision)) if (&old.value, old.lease) != (&live.value, live.lease) => {
                *revision = live.mod_revision;
            }
            Some(_) => {
                self.to_restore.remove(&key);
                self.equal.insert(key);
            }
            None if self.equal.contains(&key) => {}
            None => drop(self.added.insert(key)),
        }
    }
}

/// Reads a key range from the cluster page by page, and passes each key-value pair to `on_pair`.
async fn read_range(
    client: &EtcdClient,
    (mut key, range_end): (Bytes, Bytes),
    mut on_pair: impl FnMut(&KeyValue),
) -> Result<(), Error> {
    loop {
        let (range_end, limit) = (range_end.clone(), KEYS_PER_PAGE);
        let page = client.call(pb::RangeRequest { key, range_end, limit, ..Default::default() }).await?;
        key = Bytes::new();
        for pair in &page.kvs {
            let live = pair.decode().map_err(|error| client::Error::Broken(error.to_string()))?;
            key = [&*live.key, &[0]].concat().into();
            on_pair(&live);
        }
        if !page.more || key.is_empty() {
            return Ok(());
        }
    }
}

/// Returns the TTL of each lease by ID, capped at the maximum that a client may request. A lease that was missing from
/// an etcd snapshot is stored with a TTL above that maximum.
fn lease_ttls(rows: Vec<TableWrite>) -> BTreeMap<i64, i64> {
    let rows = rows.into_iter().filter(|row| row.table == Table::Lease);
    let leases = rows.filter_map(|row| StoredLease::of_row(&row.key, row.value.as_ref()?));
    leases.map(|lease| (lease.id.0, lease.ttl.min(MAX_TTL))).collect()
}

/// Writes the key-value pairs to the cluster. A key that is rejected does not stop the others.
async fn write_pairs(
    report: RestoreReport,
    client: &EtcdClient,
    ttls: &BTreeMap<i64, i64>,
    mut pairs: Vec<(KeyValue, i64)>,
) -> Result<(), Error> {
    let bar = terminal::progress(pairs.len() as u64, "writing key {pos}/{len}");
    let (mut written, mut raced, mut refused) = (0_u64, Vec::new(), Vec::new());
    // Group keys by lease and write the shortest leases last, so that few leases expire while the command runs.
    pairs.sort_by_key(|(pair, _)| (ttls.get(&pair.lease).copied().map(Reverse), pair.lease));
    let writes = stream::iter(pairs).map(async |(pair, revision)| {
        let lease = ttls.get(&pair.lease).map(|ttl| pb::LeaseGrantRequest { id: pair.lease, ttl: *ttl });
        (pair.key.clone(), write(client, put_if_unchanged(pair, revision), lease).await)
    });
    let mut writes = writes.buffer_unordered(MAX_CONCURRENT_WRITES);
    while let Some((key, result)) = writes.next().await {
        match result {
            Ok(true) => written += 1,
            Ok(false) => raced.push(key),
            Err(client::Error::Refused(status)) if concerns_one_key(&status) => refused.push((key, status)),
            Err(error) => return Err(Error::Interrupted(error)),
        }
        bar.inc(1);
    }
    bar.finish_and_clear();
    raced.iter().for_each(|key| report.key("changed meanwhile", key, None));
    for (key, status) in &refused {
        report.key("refused", key, Some(status.message()));
    }
    report.line("result", &format!("Keys restored: {written}"), json!({ "keys": written, "dry_run": false }));
    if refused.iter().any(|(_, status)| is_too_large(status)) {
        report.note(TOO_LARGE_HINT);
    }
    match (refused.len(), raced.len()) {
        (0, 0) => Ok(()),
        (0, raced) => Err(Error::ConcurrentlyModified(raced)),
        (refused, _) => Err(Error::Refused(refused)),
    }
}

/// Sends a conditional put, and returns whether its condition held. If the key's lease no longer exists, grants it
/// again with the same ID and TTL. The restored key thus still expires unless its owner renews the lease.
async fn write(
    client: &EtcdClient,
    put: pb::TxnRequest,
    lease: Option<pb::LeaseGrantRequest>,
) -> Result<bool, client::Error> {
    let mut grants = lease.into_iter().cycle().take(GRANTS_PER_KEY);
    loop {
        let error = match client.call(put.clone()).await {
            Ok(response) => return Ok(response.succeeded),
            Err(error) => error,
        };
        let grant = grants.next().filter(|_| is_refusal(&error, ClientError::LeaseNotFound));
        match client.call(grant.ok_or(error)?).await {
            Err(error) if !is_refusal(&error, ClientError::LeaseExist) => return Err(error),
            _ => {}
        }
    }
}

fn is_refusal(error: &client::Error, kind: ClientError) -> bool {
    matches!(error, client::Error::Refused(status) if status.message() == kind.text())
}

/// Checks whether the cluster rejected a write for a reason specific to its key. Other rejections, such as for a full
/// store, would affect all remaining keys as well.
fn concerns_one_key(status: &Status) -> bool {
    is_too_large(status)
        || status.message().contains(prefix_quota::REFUSAL)
        || matches!(status.code(), Code::PermissionDenied | Code::NotFound)
}

/// Checks whether a request was rejected for its size, either by the server's request limit or by gRPC's message limit
/// on the client or server.
fn is_too_large(status: &Status) -> bool {
    status.message() == ClientError::RequestTooLarge.text() || status.message().contains("larger than max")
}

fn put_if_unchanged(KeyValue { key, value, lease, .. }: KeyValue, revision: i64) -> pb::TxnRequest {
    let is_unchanged = pb::Compare {
        key: key.clone(),
        target: compare::CompareTarget::Mod.into(),
        target_union: Some(compare::TargetUnion::ModRevision(revision)),
        ..Default::default()
    };
    let put = request_op::Request::RequestPut(pb::PutRequest { key, value, lease, ..Default::default() });
    pb::TxnRequest {
        compare: vec![is_unchanged],
        success: vec![pb::RequestOp { request: Some(put) }],
        failure: vec![],
    }
}
