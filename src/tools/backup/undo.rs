//! `decklog restore --into`, which writes keys from an earlier restore point or snapshot into a running cluster, as new
//! writes. It deletes nothing. It first compares the old keys with the cluster, and makes each write conditional on its
//! key not having changed since that comparison.

mod deletions;
mod kubernetes;
mod metadata;
mod owners;
mod selection;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, HashSet};

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use prost::Message;
use serde_json::json;
use tonic::{Code, Status};

use super::restore_report::RestoreReport;
use super::snapshot_file::SnapshotFile;
use super::{Error, escape_bytes};
use crate::backup::{self, Archive, Replay};
use crate::base::ids::Revision;
use crate::base::prefix_quota;
use crate::client_error::ClientError;
use crate::net::client::{self, ConnectionArguments, EtcdClient};
use crate::state::lease::{MAX_TTL, StoredLease};
use crate::storage::{Table, TableWrite};
use crate::tools::ctl::prefix_range;
use crate::tools::runtime::block_on;
use crate::tools::terminal::{self, ByteProgress};
use crate::wire::KeyValue;
use crate::wire::etcdserverpb::{self as pb, compare, request_op};
use deletions::Deletions;
use kubernetes::{ObjectPath, Phase};
pub(super) use selection::{MissingKeys, Selection};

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
    /// The changed keys whose live values must not be replaced because the Kubernetes object may have been recreated,
    /// each with an explanation for the user.
    conflicts: BTreeMap<Bytes, &'static str>,
    /// The UIDs of the Kubernetes objects that were read from the cluster and are not terminating.
    live_uids: HashSet<String>,
}

impl Undo<'_> {
    pub fn with_file(&self, file: SnapshotFile, revision: Option<i64>) -> Result<(), Error> {
        let (oldest, newest) = (file.state.oldest_revision().0, file.state.revision().0);
        let revision = revision.unwrap_or(newest);
        if !(oldest..=newest).contains(&revision) {
            return Err(Error::NotInSnapshot(oldest, newest));
        }
        let found = format!("Found:  revision {revision} in {}", file.name);
        self.report.line("found", &found, json!({ "revision": revision }));
        let (mut progress, total) = (ByteProgress::new("reading the keys"), file.state.pair_bytes());
        let is_wanted = |key: &[u8]| self.selection.contains(key);
        let pairs =
            file.state.pairs_at(Revision(revision), &is_wanted, &mut |done| progress.set(done, total))?;
        drop(progress);
        if let Some(absent) = self.selection.missing_from(&pairs) {
            return Err(Error::NotAtRevision { absent, revision });
        }
        // Drop the snapshot file before connecting to the cluster, which deletes it if it was unpacked from an archive.
        // A signal during the password prompt would leave that temporary file behind.
        let ttls = {
            let file = file;
            lease_ttls(file.state.rows.into_iter())
        };
        match self.run(pairs, &ttls)?.len() {
            0 => Ok(()),
            objects => Err(Error::TerminatingSkipped {
                objects,
                remedy: "an earlier --revision, or an older snapshot".into(),
            }),
        }
    }

    pub fn with_replay(&self, archive: &Archive, replay: &Replay) -> Result<(), Error> {
        let mut pairs = Vec::new();
        archive.read_pairs(replay, &|key| self.selection.contains(key), &mut |change| {
            // Decode from a borrowed slice, which copies the data. Sharing it would keep the whole backup object in
            // memory.
            let pair = KeyValue::decode(&*change.pair);
            let pair = pair.map_err(|error| backup::Error::damaged(&replay.full_backup.name(), error))?;
            pairs.push(pair);
            Ok(())
        })?;
        if let Some(absent) = self.selection.missing_from(&pairs) {
            let deletions = Deletions::of(archive, replay, &|key| absent.contains(key))?;
            return Err(match deletions.before_last() {
                Some(revision) => Error::DeletedEarlier { what: absent.what, revision },
                None => Error::NoKeys(absent),
            });
        }
        let skipped = self.run(pairs, &lease_ttls(replay.rows()))?;
        if skipped.is_empty() {
            return Ok(());
        }
        let keys: BTreeSet<&[u8]> = skipped.iter().map(|object| &*object.key).collect();
        let deletions = Deletions::of(archive, replay, &|key| keys.contains(key))?;
        Err(Error::TerminatingSkipped {
            objects: skipped.len(),
            remedy: self.advise_revisions(&skipped, &deletions),
        })
    }

    /// Returns advice on which `--revision` restores the terminating Kubernetes `objects` as they were before their
    /// deletion. If any was selected only by `--namespace`, prints a revision for each object instead of a common one,
    /// because one of them may have been terminating for weeks.
    fn advise_revisions(&self, objects: &[KeyValue], deletions: &Deletions) -> String {
        if objects.iter().all(|object| self.selection.matches_key_flags(&object.key)) {
            let revision = objects.iter().map(|object| deletions.before(object)).fold(i64::MAX, i64::min);
            return format!("--revision {revision}");
        }
        for object in objects {
            let (key, revision) = (String::from_utf8_lossy(&object.key), deletions.before(object));
            let text =
                format!("Before its deletion: --only {} --revision {revision}", escape_bytes(&object.key));
            self.report.line("intact", &text, json!({ "key": key, "revision": revision }));
        }
        "the --revision listed for each".into()
    }

    /// Compares `pairs` with the cluster, reports the differences and writes the keys back. Returns the terminating
    /// objects that were skipped, except for pods that only `--namespace` selected, because pods terminate all the time
    /// in an active namespace.
    fn run(&self, pairs: Vec<KeyValue>, ttls: &BTreeMap<i64, i64>) -> Result<Vec<KeyValue>, Error> {
        for namespace in pairs.iter().filter(|pair| self.selection.is_namespace(&pair.key)) {
            if let Some(since) = self.terminating_since(namespace, "at that restore point") {
                return Err(Error::WasTerminating(since));
            }
        }
        let ranges = self.selection.ranges(&pairs);
        let to_restore = pairs.into_iter().map(|pair| (pair.key.clone(), (pair, 0))).collect();
        let mut diff = KeyDiff { to_restore, ..KeyDiff::default() };
        let work = async {
            let client = self.connection.client(terminal::prompt_password).await?;
            for range in ranges {
                read_range(&client, range, |live| {
                    if self.selection.is_namespace(&live.key) && self.terminating_since(live, "now").is_some()
                    {
                        return Err(Error::IsTerminating);
                    }
                    diff.add(live);
                    Ok(())
                })
                .await?;
            }
            let volumes = self.skip_volumes(&mut diff);
            let mut skipped = self.skip_terminating(&mut diff);
            skipped.retain(|object| {
                self.selection.matches_key_flags(&object.key) || !kubernetes::is_pod(&object.key)
            });
            self.show(&diff);
            diff.to_restore.retain(|key, (_, revision)| {
                *revision == 0 || (self.overwrites && !diff.conflicts.contains_key(key))
            });
            if let Some(end) = self.implicit_end
                && diff.to_restore.values().any(|(_, revision)| *revision > end)
            {
                return Err(Error::NewerThanBackup(end));
            }
            if let Some(namespace) = self.selection.namespace() {
                namespace.describe(diff.to_restore.keys(), self.report);
            }
            let to_write = diff.to_restore.values().map(|(pair, _)| pair);
            kubernetes::warn_of_encryption(to_write.clone(), self.report);
            kubernetes::warn_of_unknown_phases(to_write, self.report);
            diff.warn_of_unknown_owners(self.report);
            self.warn_of_absent_namespaces(&client, &diff).await?;
            if self.is_dry_run {
                let keys = diff.to_restore.len();
                let text = format!("Nothing was written. Keys to restore: {keys}");
                self.report.line("result", &text, json!({ "keys": keys, "dry_run": true }));
            } else {
                let to_restore = diff.to_restore.into_values();
                let (first, rest) = to_restore.partition(|(pair, _)| self.selection.is_namespace(&pair.key));
                write_pairs(self.report, &client, ttls, [first, rest]).await?;
            }
            // If terminating Kubernetes objects were skipped, let the caller report those instead of failing here for
            // skipped volumes or recreated objects, because its error states the revision to use.
            let recreated = if self.overwrites { diff.conflicts.len() } else { 0 };
            match (skipped.len(), volumes, recreated) {
                (0, 1.., _) => Err(Error::VolumesSkipped(volumes)),
                (0, 0, 1..) => Err(Error::Recreated(recreated)),
                _ => Ok(skipped),
            }
        };
        block_on(work).map_err(Error::Runtime)?
    }

    /// Removes from `diff`, and returns, the objects that were terminating at the restore point. Kubernetes would
    /// delete them again, along with their dependents, so they must neither be restored nor replace a live object.
    fn skip_terminating(&self, diff: &mut KeyDiff) -> Vec<KeyValue> {
        let mut skipped = Vec::new();
        diff.to_restore.retain(|key, (pair, _)| {
            let Phase::Terminating(since) = Phase::of_pair(pair) else { return true };
            self.report.key("terminating, skipped", key, Some(&format!("its deletion began at {since}")));
            skipped.push(pair.clone());
            diff.conflicts.remove(key);
            false
        });
        skipped
    }

    /// Removes PersistentVolumes from `diff`. An old PersistentVolume refers to its claim by UID, and if that claim is
    /// gone, Kubernetes may erase the storage even if another volume now uses it. Returns the number of volumes that
    /// would have been written.
    fn skip_volumes(&self, diff: &mut KeyDiff) -> usize {
        let mut skipped = 0;
        diff.to_restore.retain(|key, (pair, revision)| {
            if !kubernetes::is_persistent_volume(pair) {
                return true;
            }
            let is_requested = *revision == 0 || self.overwrites;
            let status = if is_requested { "volume, skipped" } else { "changed, stays" };
            self.report.key(status, key, Some("restoring a PersistentVolume could erase its storage"));
            skipped += usize::from(is_requested);
            diff.conflicts.remove(key);
            false
        });
        skipped
    }

    /// Warns about each namespace that receives objects, but will be missing or terminating after the restore.
    async fn warn_of_absent_namespaces(&self, client: &EtcdClient, diff: &KeyDiff) -> Result<(), Error> {
        let keys = || diff.to_restore.keys();
        let mut absent: BTreeSet<&[u8]> =
            keys().filter_map(|key| Some(ObjectPath::of(key)?.namespace)).collect();
        for restored in keys().filter_map(|key| kubernetes::namespace_name(key)) {
            absent.remove(restored);
        }
        for prefix in kubernetes::namespace_prefixes() {
            if absent.is_empty() {
                break;
            }
            let read = read_range(client, prefix_range(prefix), |live| {
                if !matches!(Phase::of(&live.value), Phase::Terminating(_)) {
                    absent.remove(kubernetes::namespace_name(&live.key).unwrap_or_default());
                }
                Ok(())
            });
            match read.await {
                // Skip the namespace warning, because the user needs permissions only for the selected keys.
                Err(Error::Client(client::Error::Refused(status)))
                    if status.code() == Code::PermissionDenied =>
                {
                    return Ok(());
                }
                read => read?,
            }
        }
        for name in absent.into_iter().map(escape_bytes) {
            self.report.note(&format!(
                "Warning: the namespace {name} is missing or terminating in the cluster, so Kubernetes \
                 cannot use its objects. Restore it with --namespace {name}, or recreate it."
            ));
        }
        Ok(())
    }

    /// Returns when the deletion of a Namespace object started, if it is terminating. Warns if its value cannot be
    /// decoded.
    fn terminating_since(&self, namespace: &KeyValue, when: &str) -> Option<String> {
        match Phase::of(&namespace.value) {
            Phase::Terminating(since) => return Some(since),
            Phase::Active => {}
            Phase::Unknown => self.report.note(&format!(
                "Warning: the Namespace is encrypted or in an unknown encoding. Make sure that it is not \
                 terminating {when}, or Kubernetes will delete its objects again."
            )),
        }
        None
    }

    fn show(&self, diff: &KeyDiff) {
        for (key, (_, revision)) in &diff.to_restore {
            let conflict = diff.conflicts.get(key).copied();
            let status = match conflict {
                _ if *revision == 0 => "deleted, to put back",
                _ if !self.overwrites => "changed, stays",
                Some(_) => "recreated, stays",
                None => "changed, to replace",
            };
            self.report.key(status, key, conflict);
        }
        diff.added.iter().for_each(|key| self.report.key("new, stays", key, None));
        self.report.note(&format!("Unchanged keys: {}", diff.equal.len()));
        let changed = diff.to_restore.values().filter(|(_, revision)| *revision != 0).count();
        if !self.overwrites && changed > diff.conflicts.len() {
            self.report.note("To also replace the changed keys, add --overwrite.");
        }
        if !diff.conflicts.is_empty() {
            self.report.note(owners::CONFLICT_ADVICE);
        }
    }
}

impl KeyDiff {
    /// Compares one key-value pair from the cluster with the old state. The same key may be passed twice, because the
    /// selected ranges may overlap.
    fn add(&mut self, live: &KeyValue) {
        let key = Bytes::copy_from_slice(&live.key);
        self.live_uids.extend(owners::active_uid(live));
        self.conflicts.remove(&key);
        match self.to_restore.get_mut(&key) {
            Some((old, revision)) if (&old.value, old.lease) != (&live.value, live.lease) => {
                *revision = live.mod_revision;
                self.conflicts.extend(owners::conflict(old, live).map(|reason| (key, reason)));
            }
            Some(_) => {
                self.to_restore.remove(&key);
                self.equal.insert(key);
            }
            None if self.equal.contains(&key) => {}
            None => drop(self.added.insert(key)),
        }
    }

    /// Warns about restored Kubernetes objects whose owners may no longer exist. The pairs that will not be written
    /// must already have been removed from `to_restore`.
    fn warn_of_unknown_owners(&self, report: RestoreReport) {
        let restored_uids = self.to_restore.values().filter_map(|(pair, _)| owners::active_uid(pair));
        let known_uids = self.live_uids.iter().cloned().chain(restored_uids).collect();
        // Besides deleted objects, check the owners of those that still exist but are terminating, because they may
        // have lost their owner as well.
        let is_active =
            |pair: &KeyValue| owners::active_uid(pair).is_some_and(|uid| self.live_uids.contains(&uid));
        let deleted = self.to_restore.values().filter(|(pair, revision)| *revision == 0 || !is_active(pair));
        let deleted = deleted.map(|(pair, _)| pair);
        owners::warn_of_unknown_owners(deleted, &known_uids, report);
    }
}

/// Reads a key range from the cluster page by page, and passes each key-value pair to `on_pair`.
async fn read_range(
    client: &EtcdClient,
    (mut key, range_end): (Bytes, Bytes),
    mut on_pair: impl FnMut(&KeyValue) -> Result<(), Error>,
) -> Result<(), Error> {
    loop {
        let (range_end, limit) = (range_end.clone(), KEYS_PER_PAGE);
        let page = client.call(pb::RangeRequest { key, range_end, limit, ..Default::default() }).await?;
        key = Bytes::new();
        for pair in &page.kvs {
            let live = pair.decode().map_err(|error| client::Error::Broken(error.to_string()))?;
            key = [&*live.key, &[0]].concat().into();
            on_pair(&live)?;
        }
        if !page.more || key.is_empty() {
            return Ok(());
        }
    }
}

/// Returns the TTL of each lease by ID, capped at the maximum that a client may request. A lease that was missing from
/// an etcd snapshot is stored with a TTL above that maximum.
fn lease_ttls(rows: impl Iterator<Item = TableWrite>) -> BTreeMap<i64, i64> {
    let rows = rows.filter(|row| row.table == Table::Lease);
    let leases = rows.filter_map(|row| StoredLease::of_row(&row.key, row.value.as_ref()?));
    leases.map(|lease| (lease.id.0, lease.ttl.min(MAX_TTL))).collect()
}

/// Writes the key-value pairs to the cluster in two stages: the selected Kubernetes Namespace object, if any, and then
/// all other keys. A key that is rejected does not stop the others in its stage. The second stage runs only if the
/// first fully succeeded, so that no object is restored without its Namespace.
async fn write_pairs(
    report: RestoreReport,
    client: &EtcdClient,
    ttls: &BTreeMap<i64, i64>,
    stages: [Vec<(KeyValue, i64)>; 2],
) -> Result<(), Error> {
    let bar =
        terminal::progress(stages.iter().map(Vec::len).sum::<usize>() as u64, "writing key {pos}/{len}");
    let (mut written, mut raced, mut refused) = (0_u64, Vec::new(), Vec::new());
    for mut pairs in stages {
        if !raced.is_empty() || !refused.is_empty() {
            report.note("The Namespace was not restored, so the other keys were skipped.");
            break;
        }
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
                Err(client::Error::Refused(status)) if concerns_one_key(&status) => {
                    refused.push((key, status))
                }
                Err(error) => return Err(Error::Interrupted(error)),
            }
            bar.inc(1);
        }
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
