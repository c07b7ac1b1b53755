//! Exports the replicated state as an etcd database file, while writes continue. The meta pages at the start of the
//! file depend on its last pages, so streaming an export first lays out the file from the lengths in the key index.

use std::fs::File;
use std::io::{BufWriter, Write};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::OnceLock;

use bytes::Bytes;
use prost::Message;
use serde_json::{Map, Value, json};
use smallvec::SmallVec;

use super::bbolt::{BucketWriter, Layout, Page, PageWriter};
use super::minor_version;
use crate::base::ids::{FullRevision, Revision};
use crate::base::yielding::YieldCounter;
use crate::state::alarm;
use crate::state::auth::UserDirectory;
use crate::state::command::etcd::names;
use crate::state::lease::{MISSING_TTL, StoredLease};
use crate::state::snapshot::{Error, SnapshotSource};
use crate::storage::{self, ChangeList, Table};
use crate::wire::etcdserverpb::Member;

/// The buckets of etcd 3.7, sorted. etcd requires all of them.
const BUCKETS: [&str; 10] = [
    "alarm",
    "auth",
    "authRoles",
    "authUsers",
    "cluster",
    "key",
    "lease",
    "members",
    "members_removed",
    "meta",
];
const KEYS: &str = "key";
/// The protobuf field numbers that hold user or role names, in `authpb.User` and `authpb.Role`.
pub(super) const NAMES_IN_USER: [u32; 2] = [1, 3];
pub(super) const NAMES_IN_ROLE: [u32; 1] = [1];
const BUFFER_BYTES: usize = 1 << 20;
/// The storage version written to snapshots, which is the oldest that etcd ever stores. etcd 3.5 ignores it, and etcd
/// 3.6 would reject a later one.
pub(crate) const STORAGE_VERSION: &str = "3.6.0";

/// etcd's `leasepb.Lease`.
#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct Lease {
    #[prost(int64, tag = "1")]
    pub id: i64,
    #[prost(int64, tag = "2")]
    pub ttl: i64,
    #[prost(int64, tag = "3")]
    pub remaining: i64,
}

pub struct Export {
    state: SnapshotSource,
    /// The changes of `state`, listed on first use.
    changes: OnceLock<ChangeList>,
    cluster_version: Option<String>,
    storage_version: Option<String>,
    /// Whether to export the remaining TTLs of lease checkpoints. An etcd member that runs without lease checkpoints
    /// would never clear them.
    has_checkpoints: bool,
}

/// A callback that receives each page with its number.
type PageSink<'a> = dyn FnMut(u64, &Page) -> Result<(), Error> + 'a;

impl Export {
    pub fn new(capture: SnapshotSource) -> Self {
        Self {
            state: capture,
            changes: OnceLock::new(),
            cluster_version: None,
            storage_version: Some(STORAGE_VERSION.to_owned()),
            has_checkpoints: true,
        }
    }

    /// Creates an export for the database of an etcd member, rather than a snapshot that any etcd version can restore.
    /// The database gets the etcd cluster version that is recorded in the membership of `state`.
    pub(crate) fn for_member(state: SnapshotSource) -> Self {
        let cluster_version = state.members().mixed().map(str::to_owned);
        let is_stored = |version: &String| minor_version(version) >= minor_version(STORAGE_VERSION);
        Self {
            state,
            changes: OnceLock::new(),
            storage_version: cluster_version.clone().filter(is_stored),
            cluster_version,
            has_checkpoints: false,
        }
    }

    /// Writes the database into the empty `file` and fsyncs it. Calls `written` with the
    /// number of bytes written so far. Returns the size of the database.
    ///
    /// # Errors
    /// `Io`, `Snapshot`.
    pub(crate) fn save(
        &self,
        (file, path): (&File, &Path),
        written: &mut dyn FnMut(u64),
    ) -> Result<u64, super::Error> {
        let io_error = |source| super::Error::io(path, source);
        let (mut out, mut bytes) = (BufWriter::with_capacity(BUFFER_BYTES, file), 0);
        out.write_all(&[0; Layout::ENCODED_BYTES]).map_err(io_error)?;
        let layout = self.write(&mut |page| {
            bytes += page.len() as u64;
            written(bytes);
            let path = || path.display().to_string();
            Ok(out.write_all(&page).map_err(|source| storage::Error::Io { path: path(), source })?)
        })?;
        let finished = out.flush().and_then(|()| file.write_all_at(&layout.encode(), 0));
        finished.and_then(|()| file.sync_all()).map_err(io_error)?;
        Ok(layout.bytes())
    }

    /// Computes the contents of bbolt's meta pages, which start the file, without reading the values.
    ///
    /// # Errors
    /// `Expired`, and disk errors.
    pub fn layout(&self) -> Result<Layout, Error> {
        let (changes, steps) = (self.changes()?, YieldCounter::new(true));
        self.pages(&mut |_, _| Ok(()), |bucket, writer| {
            changes.iter().try_for_each(|change| {
                steps.step();
                bucket.add_placeholder(&revision_key(change.at, change.tombstone), change.pair_bytes, writer)
            })
        })
    }

    /// Passes every encoded page that follows the meta pages to `emit`, in file order.
    ///
    /// # Errors
    /// `Expired`, a disk error, or an error from `emit`.
    pub fn write(&self, emit: &mut dyn FnMut(Vec<u8>) -> Result<(), Error>) -> Result<Layout, Error> {
        let mut listed = self.changes()?.iter();
        self.pages(&mut |number, page| emit(page.encode(number)), |bucket, writer| {
            loop {
                let changes = self.state.read_listed(&mut listed)?;
                if changes.is_empty() {
                    return Ok(());
                }
                for change in changes {
                    bucket.add(&revision_key(change.at, change.tombstone), change.pair, writer)?;
                }
            }
        })
    }

    fn changes(&self) -> Result<&ChangeList, Error> {
        if let Some(changes) = self.changes.get() {
            return Ok(changes);
        }
        let changes = self.state.list_changes()?;
        Ok(self.changes.get_or_init(|| changes))
    }

    /// Builds all pages. `add_changes` fills the `key` bucket.
    fn pages(
        &self,
        emit: &mut PageSink<'_>,
        mut add_changes: impl FnMut(&mut BucketWriter, &mut PageWriter<'_, Error>) -> Result<(), Error>,
    ) -> Result<Layout, Error> {
        let mut writer = PageWriter::new(emit);
        let mut roots = Vec::with_capacity(BUCKETS.len());
        for name in BUCKETS {
            let mut bucket = BucketWriter::default();
            if name == KEYS {
                add_changes(&mut bucket, &mut writer)?;
            }
            for (key, value) in self.entries(name)? {
                bucket.add(&key, value, &mut writer)?;
            }
            roots.push((name, bucket.finish(&mut writer)?));
        }
        writer.finish(&roots)
    }

    /// Returns the sorted entries of a bucket. Returns none for the `key` bucket, whose entries are streamed instead.
    fn entries(&self, bucket: &str) -> Result<Vec<(Bytes, Bytes)>, Error> {
        let members = self.state.members();
        let mut entries: Vec<(Bytes, Bytes)> = match bucket {
            "alarm" => {
                let alarms = self.state.table(Table::Alarm).filter_map(|(key, _)| alarm::of_row(key));
                alarms.map(|alarm| (alarm.encode_to_vec().into(), Bytes::new())).collect()
            }
            "lease" => {
                let leases = self.state.table(Table::Lease);
                let leases = leases.filter_map(|(key, value)| StoredLease::of_row(key, value));
                let leases = leases.filter(|lease| lease.ttl != MISSING_TTL);
                let remaining = |lease: &StoredLease| if self.has_checkpoints { lease.remaining } else { 0 };
                leases
                    .map(|lease| lease_entry(StoredLease { remaining: remaining(&lease), ..lease }))
                    .collect()
            }
            "cluster" => version_entry("clusterVersion", self.cluster_version.as_ref()),
            "members" => members.list().iter().map(member_entry).collect(),
            "members_removed" => {
                let removed = members.removed().map(|id| (format!("{:x}", id.0).into(), "removed".into()));
                removed.collect()
            }
            "meta" => self.meta(),
            "auth" | "authRoles" | "authUsers" => self.auth(bucket)?,
            _ => Vec::new(),
        };
        entries.sort_unstable();
        Ok(entries)
    }

    /// Returns the entries of the bucket `auth`, `authRoles` or `authUsers`. The last two are empty if auth was never
    /// used.
    fn auth(&self, bucket: &str) -> Result<Vec<(Bytes, Bytes)>, Error> {
        let rows = self.state.table(Table::Auth).map(|(key, value)| (key.clone(), value.clone()));
        let users = UserDirectory::of_rows(rows)?;
        Ok(match bucket {
            "authUsers" => {
                let entries = users.users().cloned().map(|mut user| {
                    user.roles.sort_by_cached_key(|role| names::unescape(role.clone().into()));
                    named_entry(&user.name, &user, &NAMES_IN_USER)
                });
                entries.collect()
            }
            "authRoles" => users.roles().map(|role| named_entry(&role.name, role, &NAMES_IN_ROLE)).collect(),
            _ => vec![
                ("authEnabled".into(), Bytes::copy_from_slice(&[users.is_enabled().into()])),
                ("authRevision".into(), Bytes::copy_from_slice(&users.revision().to_be_bytes())),
            ],
        })
    }

    fn meta(&self) -> Vec<(Bytes, Bytes)> {
        let (position, members) = (self.state.position(), self.state.members());
        let mut conf_state = json!({ "voters": members.voters(), "auto_leave": false });
        if !members.learners().is_empty() {
            conf_state["learners"] = members.learners().into();
        }
        let number = |number: u64| Bytes::copy_from_slice(&number.to_be_bytes());
        let mut meta: Vec<(Bytes, Bytes)> = vec![
            ("consistent_index".into(), number(position.index.0)),
            ("term".into(), number(position.term.0)),
            ("confState".into(), conf_state.to_string().into()),
        ];
        meta.extend(version_entry("storageVersion", self.storage_version.as_ref()));
        let (_, compacted) = self.state.revisions();
        if compacted >= Revision(0) {
            let compacted = Bytes::copy_from_slice(&revision_key(FullRevision::start_of(compacted), false));
            meta.push(("scheduledCompactRev".into(), compacted.clone()));
            meta.push(("finishedCompactRev".into(), compacted));
        }
        meta
    }
}

/// Encodes a key of etcd's `key` bucket: the main revision, `_`, the sub revision, and `t` for a tombstone.
fn revision_key(at: FullRevision, is_tombstone: bool) -> SmallVec<u8, 18> {
    let mut key = [b't'; 18];
    key[..8].copy_from_slice(&at.main.0.to_be_bytes());
    key[8] = b'_';
    key[9..17].copy_from_slice(&i64::from(at.sub).to_be_bytes());
    key[..17 + usize::from(is_tombstone)].into()
}

/// Encodes the bucket entry of a user or role, restoring any invalid UTF-8 in the names. `fields` lists the protobuf
/// fields that hold names.
fn named_entry(name: &Bytes, message: &impl Message, fields: &[u32]) -> (Bytes, Bytes) {
    let value = names::translate_fields(message.encode_to_vec().into(), fields, names::unescape);
    (names::unescape(name.clone()), value.expect("the message was just encoded"))
}

fn version_entry(key: &'static str, version: Option<&String>) -> Vec<(Bytes, Bytes)> {
    version.map(|version| (key.into(), version.clone().into())).into_iter().collect()
}

fn lease_entry(StoredLease { id, ttl, remaining }: StoredLease) -> (Bytes, Bytes) {
    let lease = Lease { id: id.0, ttl, remaining };
    (Bytes::copy_from_slice(&id.0.to_be_bytes()), lease.encode_to_vec().into())
}

/// Encodes a member's entry in the `members` bucket. As in etcd, empty fields are omitted.
fn member_entry(member: &Member) -> (Bytes, Bytes) {
    let mut fields = Map::new();
    fields.insert("id".to_owned(), member.id.into());
    fields.insert("peerURLs".to_owned(), member.peer_ur_ls.clone().into());
    let optional: [(&str, Value, bool); 3] = [
        ("isLearner", true.into(), member.is_learner),
        ("name", member.name.clone().into(), !member.name.is_empty()),
        ("clientURLs", member.client_ur_ls.clone().into(), !member.client_ur_ls.is_empty()),
    ];
    let optional = optional.into_iter().filter(|(.., is_present)| *is_present);
    fields.extend(optional.map(|(name, value, _)| (name.to_owned(), value)));
    (format!("{:x}", member.id).into(), Value::Object(fields).to_string().into())
}

#[cfg(test)]
mod tests;
