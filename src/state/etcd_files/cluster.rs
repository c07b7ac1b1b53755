//! Reads the rows of etcd's database that describe the cluster: its members, its versions, and the last applied entry.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use serde::Deserialize;
use serde_json::Value;

use super::Error;
use super::bbolt::{BucketRoot, File};
use crate::base::ids::{LogIndex, LogPosition, MemberId, Term};
use crate::state::command::etcd::EtcdMember;
use crate::state::members::Membership;
use crate::wire::etcdserverpb::Member;

#[derive(Debug, Default)]
pub(crate) struct StoredCluster {
    /// The last entry that was applied to the database. etcd 3.4 does not store the term, which is then 0.
    pub position: LogPosition,
    /// The members, together with etcd's cluster version and the target version of an enabled downgrade.
    pub members: Membership,
    /// The version of the database's schema. Only etcd 3.6 and later store it.
    pub storage_version: Option<String>,
}

impl StoredCluster {
    pub(super) fn read(file: &File, buckets: &BTreeMap<Bytes, BucketRoot>) -> Result<Self, Error> {
        let (mut cluster, mut members, mut removed) = (Self::default(), Vec::new(), BTreeSet::new());
        let (mut version, mut downgrade) = (None, None);
        for name in ["cluster", "members", "members_removed", "meta"] {
            let Some(bucket) = buckets.get(name.as_bytes()) else { continue };
            file.visit(bucket, &mut |key, value| {
                let invalid = || file.damaged(format!("the row {key:?} of its bucket {name} is invalid"));
                let number = || value.as_ref().try_into().ok().map(u64::from_be_bytes).ok_or_else(invalid);
                let json = || serde_json::from_slice::<Value>(&value).ok().ok_or_else(invalid);
                let text = || Some(String::from_utf8_lossy(&value).into_owned());
                match (name, key.as_ref()) {
                    ("cluster", b"clusterVersion") => version = text(),
                    ("cluster", b"downgrade") => {
                        let row = json()?;
                        let target = row["target-version"].as_str().unwrap_or_default();
                        downgrade = (row["enabled"] == true).then(|| target.to_owned());
                    }
                    ("members", _) => members.push(member_from_json(&json()?).ok_or_else(invalid)?),
                    ("members_removed", id) => drop(removed.insert(parse_id(id).ok_or_else(invalid)?)),
                    ("meta", b"consistent_index") => cluster.position.index = LogIndex(number()?),
                    ("meta", b"term") => cluster.position.term = Term(number()?),
                    ("meta", b"storageVersion") => cluster.storage_version = text(),
                    _ => {}
                }
                Ok(())
            })?;
        }
        cluster.members =
            Membership::new(members).with_removed(removed).with_mixed(version).with_downgrade(downgrade);
        Ok(cluster)
    }
}

/// Parses the major and minor numbers of a version such as `3.5.0` or `3.5`.
pub(crate) fn minor_version(version: &str) -> Option<(u32, u32)> {
    let mut numbers = version.split('.').map(|number| number.parse().ok());
    Some((numbers.next()??, numbers.next()??))
}

/// Parses a hexadecimal member ID.
pub(super) fn parse_id(digits: &[u8]) -> Option<MemberId> {
    u64::from_str_radix(str::from_utf8(digits).ok()?, 16).ok().map(MemberId)
}

pub(super) fn member_from_json(json: &Value) -> Option<Member> {
    let member = EtcdMember::deserialize(json).ok()?;
    Some(Member::from(member)).filter(|member| member.id != 0)
}
