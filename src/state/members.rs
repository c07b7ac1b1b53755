//! The members of the cluster: their IDs, names and URLs, but not whether they are reachable. [`Membership`] is plain
//! data with etcd's rules for changing it, which give the same result on every member. [`Members`] is the applied
//! state, which `apply` writes and all other modules read.

pub(crate) mod size;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use arc_swap::ArcSwap;
use bytes::Bytes;
use parking_lot::Mutex;
use prost::Message;

use crate::base::ids::MemberId;
use crate::state::command::{MemberChange, Rejection};
use crate::storage::{Error, Store, Table, TableWrite};
use crate::wire::etcdserverpb::Member;
use crate::wire::log::member_change::Kind as Change;
use crate::wire::membershippb::ClusterMemberAttrSetRequest;

/// The ID that no member may have, because raft uses it for "none". Earlier releases could store a member with this ID,
/// which is ignored when loading.
const NO_MEMBER: u64 = 0;

/// The key prefix for the rows of removed members. The member ID follows it. The value is empty, or a `Member` with only
/// the peer URLs while the member is rejoining.
const REMOVED: u8 = b'r';
/// The key of the row that holds a downgrade's target version. Releases without downgrade support treat this row as
/// corrupt.
const DOWNGRADE: &[u8] = b"d";
/// The key of the row that holds etcd's cluster version while the cluster may contain etcd members.
const MIXED: &[u8] = b"m";
/// The key of the row that holds the cluster size set by `decklog resize`.
pub(crate) const SIZE_KEY: &[u8] = b"s";
/// The cluster version of an etcd cluster until its first leader has determined the real one.
const FIRST_ETCD_VERSION: &str = "3.0.0";

impl Member {
    /// Checks whether the member is a standby: a learner that has published its name, but no client URL. Applying an
    /// entry must never depend on this. etcd and earlier releases see an ordinary learner, so the members would
    /// diverge.
    pub(crate) fn is_standby(&self) -> bool {
        self.is_learner && !self.name.is_empty() && self.client_ur_ls.is_empty()
    }
}

/// The cluster's members by ID, and the IDs of removed members, which may never be reused.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Membership {
    members: BTreeMap<MemberId, Member>,
    removed: BTreeSet<MemberId>,
    /// The peer URLs of removed members that are rejoining under a new ID. Applying an entry must never depend on them,
    /// because earlier releases do not keep them.
    rejoining: BTreeMap<MemberId, Vec<String>>,
    /// The target version, while a downgrade is in progress.
    downgrade: Option<String>,
    /// etcd's cluster version, while the cluster may contain etcd members.
    mixed: Option<String>,
    /// The cluster size set by `decklog resize`, if any.
    size: Option<u32>,
}

impl Membership {
    pub fn new(members: Vec<Member>) -> Self {
        let members = members.into_iter().map(|member| (MemberId(member.id), member)).collect();
        Self { members, ..Self::default() }
    }

    /// Reads the membership from the store. The result is empty if the store has none.
    ///
    /// # Errors
    /// A disk error, or a row that cannot be decoded.
    pub fn of_store(store: &dyn Store) -> Result<Self, Error> {
        let mut membership = Self::default();
        for (key, value) in store.table(Table::Member)? {
            let damaged = |detail: String| {
                let location = format!("the member table, row {key:02x?}");
                Error::Damaged { location, detail }
            };
            if key == DOWNGRADE || key == MIXED {
                let version =
                    String::from_utf8(value.to_vec()).map_err(|error| damaged(error.to_string()))?;
                *(if key == MIXED { &mut membership.mixed } else { &mut membership.downgrade }) =
                    Some(version);
                continue;
            }
            if key == SIZE_KEY {
                let bytes = <[u8; 4]>::try_from(&*value).map_err(|error| damaged(error.to_string()))?;
                membership.size = Some(u32::from_be_bytes(bytes)).filter(|size| *size > 0);
                continue;
            }
            if let [REMOVED, id @ ..] = key.as_ref()
                && let Ok(id) = <[u8; 8]>::try_from(id)
            {
                let id = MemberId(u64::from_be_bytes(id));
                let urls = Member::decode(value).map_err(|source| damaged(source.to_string()))?.peer_ur_ls;
                membership.removed.insert(id);
                membership.rejoining.extend((!urls.is_empty()).then_some((id, urls)));
                continue;
            }
            let member = Member::decode(value).map_err(|source| damaged(source.to_string()))?;
            if member.id == NO_MEMBER {
                continue;
            }
            if key != member.id.to_be_bytes().as_slice() {
                return Err(damaged("it belongs to another member".to_owned()));
            }
            membership.members.insert(MemberId(member.id), member);
        }
        Ok(membership)
    }

    /// Returns the whole membership as rows of the member table.
    pub fn rows(&self) -> Vec<TableWrite> {
        let members = self.members.iter().map(|(id, member)| row(*id, Some(member)));
        let removed = self.removed.iter().map(|id| self.removed_row(*id));
        let settings =
            [version_row(DOWNGRADE, self.downgrade()), version_row(MIXED, self.mixed()), size_row(self.size)];
        members.chain(removed).chain(settings.into_iter().filter(|row| row.value.is_some())).collect()
    }

    fn removed_row(&self, id: MemberId) -> TableWrite {
        let key = [&[REMOVED][..], &id.0.to_be_bytes()].concat().into();
        let peer_ur_ls = self.rejoining.get(&id).cloned().unwrap_or_default();
        let value = Member { peer_ur_ls, ..Member::default() }.encode_to_vec();
        TableWrite { table: Table::Member, key, value: Some(value.into()) }
    }

    /// Returns the IDs of the voters, in the form that raft uses.
    pub fn voters(&self) -> Vec<u64> {
        self.members.values().filter(|member| !member.is_learner).map(|member| member.id).collect()
    }

    /// Returns the IDs of the learners, in the form that raft uses.
    pub fn learners(&self) -> Vec<u64> {
        self.members.values().filter(|member| member.is_learner).map(|member| member.id).collect()
    }

    pub(crate) fn standbys(&self) -> usize {
        self.members.values().filter(|member| member.is_standby()).count()
    }

    /// Returns the learner limit to include in a proposal that adds a learner. Standbys (permanent learners) do not
    /// count against `--max-learners`, so that a voter can still be replaced. They do count while the cluster may
    /// contain etcd members, because etcd's entries cannot carry a limit.
    pub(crate) fn learner_limit(&self, max_learners: usize) -> usize {
        if self.mixed.is_some() { max_learners } else { max_learners.saturating_add(self.standbys()) }
    }

    /// Returns all members, sorted by ID.
    pub fn list(&self) -> Vec<Member> {
        self.members.values().cloned().collect()
    }

    pub fn get(&self, id: MemberId) -> Option<&Member> {
        self.members.get(&id)
    }

    pub fn contains(&self, id: MemberId) -> bool {
        self.members.contains_key(&id)
    }

    pub fn is_removed(&self, id: MemberId) -> bool {
        self.removed.contains(&id)
    }

    /// Returns whether the member at this peer URL was removed as the first step of a rejoin, and has not been added
    /// again.
    pub(crate) fn is_rejoining(&self, url: &str) -> bool {
        self.rejoining.values().flatten().any(|rejoining| rejoining == url)
    }

    pub(crate) fn with_downgrade(self, downgrade: Option<String>) -> Self {
        Self { downgrade, ..self }
    }

    /// Returns the target version, if a downgrade is in progress.
    pub fn downgrade(&self) -> Option<&str> {
        self.downgrade.as_deref()
    }

    /// Returns etcd's cluster version, such as "3.6.0", if the cluster is mixed. In a mixed cluster, any member may run
    /// etcd, and new entries use etcd's format.
    pub(crate) fn mixed(&self) -> Option<&str> {
        self.mixed.as_deref()
    }

    /// Returns the cluster size set by `decklog resize`, which is never 0. A cluster that may contain etcd members has
    /// none, because etcd cannot store it.
    pub(crate) fn wanted_size(&self) -> Option<u32> {
        self.size
    }

    pub(crate) fn with_mixed(self, mixed: Option<String>) -> Self {
        Self { mixed, ..self }
    }

    pub(crate) fn with_removed(self, removed: BTreeSet<MemberId>) -> Self {
        Self { removed, ..self }
    }

    /// Returns the IDs of all removed members.
    pub fn removed(&self) -> impl Iterator<Item = MemberId> + '_ {
        self.removed.iter().copied()
    }

    /// Validates a membership change, running the checks in the same order as etcd.
    ///
    /// # Errors
    /// Why the change is refused.
    pub fn check(&self, change: &MemberChange) -> Result<(), Rejection> {
        let known = |id: u64| {
            let id = MemberId(id);
            if self.is_removed(id) { None } else { self.get(id) }.ok_or(Rejection::MemberNotFound)
        };
        let urls_are_free = |member: &Member| {
            let others = self.members.values().filter(|other| other.id != member.id);
            let taken: BTreeSet<_> = others.flat_map(|other| &other.peer_ur_ls).collect();
            match member.peer_ur_ls.iter().any(|url| taken.contains(url)) {
                true => Err(Rejection::PeerUrlsExist),
                false => Ok(()),
            }
        };
        match &change.kind {
            Some(kind) if size::size_in_change(kind).is_some() && self.mixed.is_none() => Ok(()),
            Some(Change::Add(member)) if member.id == NO_MEMBER || self.is_removed(MemberId(member.id)) => {
                Err(Rejection::MemberNotFound)
            }
            Some(Change::Add(member)) if self.contains(MemberId(member.id)) => Err(Rejection::MemberExists),
            Some(Change::Add(member)) => {
                urls_are_free(member)?;
                let learners = self.learners().len() as u64;
                let is_full = change.max_learners.is_some_and(|limit| learners >= limit);
                if member.is_learner && is_full { Err(Rejection::TooManyLearners) } else { Ok(()) }
            }
            // Never remove the last voter, or nothing could be committed again. The check before proposing is not
            // enough, because it does not see pending changes.
            Some(Change::Remove(id)) if !known(*id)?.is_learner && self.voters().len() == 1 => {
                Err(Rejection::LastVoter)
            }
            Some(Change::Remove(_) | Change::Mixed(_)) => Ok(()),
            Some(Change::Promote(id)) if known(*id)?.is_learner => Ok(()),
            Some(Change::Promote(_)) => Err(Rejection::MemberNotLearner),
            Some(Change::Update(member)) => known(member.id).and_then(|_| urls_are_free(member)),
            None => Err(Rejection::UnknownCommand),
        }
    }

    /// Applies a membership change, if `check` allows it.
    ///
    /// # Errors
    /// The rejection from `check`. The membership is then unchanged.
    pub fn apply(&mut self, change: &MemberChange) -> Result<(), Rejection> {
        self.check(change)?;
        if let Some(size) = change.kind.as_ref().and_then(size::size_in_change) {
            self.size = Some(size).filter(|size| *size > 0);
            return Ok(());
        }
        if let Some(Change::Add(member) | Change::Update(member)) = &change.kind {
            self.rejoining.retain(|_, urls| !urls.iter().any(|url| member.peer_ur_ls.contains(url)));
        }
        match &change.kind {
            Some(Change::Add(member)) => {
                if self.is_at_start_of_etcd_log() {
                    self.mixed = Some(FIRST_ETCD_VERSION.to_owned());
                }
                self.members.insert(MemberId(member.id), member.clone());
            }
            Some(Change::Remove(id)) => {
                if let Some(member) = self.members.remove(&MemberId(*id)).filter(|_| change.rejoins) {
                    self.rejoining.insert(MemberId(*id), member.peer_ur_ls);
                }
                self.removed.insert(MemberId(*id));
            }
            Some(Change::Promote(id)) => {
                if let Some(member) = self.members.get_mut(&MemberId(*id)) {
                    member.is_learner = false;
                }
            }
            Some(Change::Update(update)) => {
                if let Some(member) = self.members.get_mut(&MemberId(update.id)) {
                    member.peer_ur_ls.clone_from(&update.peer_ur_ls);
                }
            }
            Some(Change::Mixed(version)) => {
                self.mixed = Some(version.clone()).filter(|text| !text.is_empty());
                self.size = self.size.filter(|_| self.mixed.is_none());
            }
            None => {}
        }
        Ok(())
    }

    /// Checks whether an entry that adds a member is the first entry of a raft log that etcd created. Such an entry
    /// must mark the cluster as mixed, meaning that it may contain etcd members.
    ///
    /// etcd adds its initial members through entries, which a joining member may replay from an empty membership. In
    /// any other case, the membership is never empty: Decklog's initial members exist before its first entry, and the
    /// last voter cannot be removed.
    fn is_at_start_of_etcd_log(&self) -> bool {
        self.members.is_empty()
    }

    /// Sets the name and client URLs that a member has published. Returns `false` if the member is unknown or the
    /// request has no attributes.
    fn set_attributes(&mut self, request: &ClusterMemberAttrSetRequest) -> bool {
        let member = self.members.get_mut(&MemberId(request.member_id));
        let (Some(member), Some(attributes)) = (member, &request.member_attributes) else {
            return false;
        };
        member.name.clone_from(&attributes.name);
        member.client_ur_ls.clone_from(&attributes.client_urls);
        true
    }
}

fn row(id: MemberId, member: Option<&Member>) -> TableWrite {
    let key = Bytes::copy_from_slice(&id.0.to_be_bytes());
    TableWrite { table: Table::Member, key, value: member.map(|member| member.encode_to_vec().into()) }
}

fn version_row(key: &'static [u8], version: Option<&str>) -> TableWrite {
    let value = version.map(|version| Bytes::copy_from_slice(version.as_bytes()));
    TableWrite { table: Table::Member, key: Bytes::from_static(key), value }
}

fn size_row(size: Option<u32>) -> TableWrite {
    let value = size.map(|size| Bytes::copy_from_slice(&size.to_be_bytes()));
    TableWrite { table: Table::Member, key: Bytes::from_static(SIZE_KEY), value }
}

/// The membership as of the last applied entry. Cheap to clone; all clones share one state.
#[derive(Clone, Debug)]
pub struct Members {
    membership: Arc<ArcSwap<Membership>>,
    /// Changed rows of the member table that `take_rows` has not yet returned for storing. Only `apply` uses them.
    rows: Arc<Mutex<Vec<TableWrite>>>,
}

impl Members {
    pub fn new(membership: Membership) -> Self {
        Self { membership: Arc::new(ArcSwap::from_pointee(membership)), rows: Arc::default() }
    }

    /// Returns all members, sorted by ID.
    pub fn list(&self) -> Vec<Member> {
        self.membership.load().list()
    }

    pub fn get(&self, id: MemberId) -> Option<Member> {
        self.membership.load().get(id).cloned()
    }

    /// Returns the current membership.
    pub fn now(&self) -> Arc<Membership> {
        self.membership.load_full()
    }

    /// Changes the membership, and returns the members after the change.
    ///
    /// # Errors
    /// See `Membership::check`.
    pub fn apply(&self, change: &MemberChange) -> Result<Vec<Member>, Rejection> {
        let mut membership = Membership::clone(&self.membership.load());
        membership.apply(change)?;
        let mut rows = self.rows.lock();
        if let Some(Change::Remove(id)) = &change.kind {
            rows.push(row(MemberId(*id), None));
            rows.push(membership.removed_row(MemberId(*id)));
        }
        let before = self.now();
        let rejoined = before.rejoining.keys().filter(|id| !membership.rejoining.contains_key(id));
        rows.extend(rejoined.map(|id| membership.removed_row(*id)));
        let changed = match &change.kind {
            Some(Change::Add(member) | Change::Update(member)) => membership.get(MemberId(member.id)),
            Some(Change::Promote(id)) => membership.get(MemberId(*id)),
            Some(Change::Remove(_) | Change::Mixed(_)) | None => None,
        };
        if membership.mixed != before.mixed {
            rows.push(version_row(MIXED, membership.mixed()));
        }
        if membership.size != before.size {
            rows.push(size_row(membership.size));
        }
        rows.extend(changed.map(|member| row(MemberId(member.id), Some(member))));
        drop(rows);
        let list = membership.list();
        self.membership.store(Arc::new(membership));
        Ok(list)
    }

    /// Sets the name and client URLs that a member has published. Does nothing for an unknown member.
    pub fn set_attributes(&self, request: &ClusterMemberAttrSetRequest) {
        let mut membership = Membership::clone(&self.membership.load());
        if membership.set_attributes(request) {
            let id = MemberId(request.member_id);
            self.rows.lock().push(row(id, membership.get(id)));
            self.membership.store(Arc::new(membership));
        }
    }

    /// Starts a downgrade to `version`, or ends the downgrade if `version` is `None`.
    pub fn set_downgrade(&self, version: Option<String>) {
        self.rows.lock().push(version_row(DOWNGRADE, version.as_deref()));
        let membership = Membership { downgrade: version, ..Membership::clone(&self.membership.load()) };
        self.membership.store(Arc::new(membership));
    }

    /// Records the cluster version that an etcd leader has determined. Does nothing unless the cluster may contain etcd
    /// members.
    pub(crate) fn set_etcd_version(&self, version: String) {
        let membership = self.now();
        if membership.mixed.is_some() {
            self.rows.lock().push(version_row(MIXED, Some(&version)));
            self.membership.store(Arc::new(Membership::clone(&membership).with_mixed(Some(version))));
        }
    }

    /// Replaces the membership with that of a snapshot. Produces no changed rows, because the store already has them.
    pub fn replace(&self, membership: Membership) {
        self.rows.lock().clear();
        self.membership.store(Arc::new(membership));
    }

    /// Returns the rows of the member table that have changed since the last call.
    pub fn take_rows(&self) -> Vec<TableWrite> {
        std::mem::take(&mut self.rows.lock())
    }
}

#[cfg(test)]
mod tests;
