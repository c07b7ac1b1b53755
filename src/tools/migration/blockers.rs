//! Detects, while all members are still running, conditions that would make a data directory's conversion fail, or the
//! converted member fail afterwards.

use futures_util::StreamExt;
use http::StatusCode;
use serde_json::Value;

use super::state::{MemberState, MigrationState};
use crate::base::etcd_url::etcd_can_parse;
use crate::base::version::{etcd_cannot_mix, etcd_cluster_version};
use crate::client_error::ClientError;
use crate::net::client::{Error, FULL_SCAN_TIMEOUT};
use crate::wire::etcdserverpb as pb;
use crate::wire::etcdserverpb::downgrade_request::DowngradeAction;

const MEBIBYTE: u64 = 1 << 20;
const MAX_V2_LIST_BYTES: usize = 16 << 20;
/// After an export, etcd's database must fit into this percentage of the quota, because further writes make it grow.
const QUOTA_PERCENT: u64 = 90;
/// The largest factor by which etcd's database can exceed the size of Decklog's data. The overhead is page headers and
/// partly filled pages.
const MAX_GROWTH: u64 = 5;
/// Decklog reports the size of its store, which may not yet include this many bytes of recent writes.
const MAX_UNSTORED_BYTES: u64 = 64 * MEBIBYTE;

impl MigrationState {
    /// Returns the problems that prevent Decklog from taking over the etcd members.
    pub async fn take_over_blockers(&self) -> Vec<String> {
        let mut problems = Vec::from_iter(self.downgrade_problem().await);
        for (member, state) in self.responding().filter(|(_, state)| state.may_have_v2_data()) {
            problems
                .extend(state.v2_problem().await.map(|problem| format!("member {} {problem}", member.name)));
        }
        problems
    }

    /// Returns the problems that prevent exporting the Decklog members' data to etcd.
    pub async fn export_blockers(&self) -> Result<Vec<String>, Error> {
        let mut problems = Vec::new();
        for member in &self.members {
            problems.extend(member.peer_urls.iter().filter(|url| !etcd_can_parse(url)).map(|url| {
                format!(
                    "etcd cannot parse the peer URL {url:?} of member {}: change it with etcdctl member \
                     update, encoding any % as %25",
                    member.name
                )
            }));
        }
        problems.extend(self.quota_problem().await?);
        Ok(problems)
    }

    /// Returns a problem for each etcd member whose version Decklog would reject on a new peer connection. Existing
    /// connections hide the problem until the next member is stopped.
    pub fn rejected_versions(&self) -> Vec<String> {
        // Unless a downgrade is enabled, etcd's cluster version is that of its oldest member.
        let oldest = || self.states().filter_map(|state| etcd_cluster_version(&state.status.version)).min();
        let cluster = self.mixed_versions().filter_map(etcd_cluster_version).max().or_else(oldest);
        let etcd = self.responding().filter(|(_, state)| state.decklog.is_none());
        let problems = etcd.filter_map(|(member, state)| {
            let (name, version) = (&member.name, &state.status.version);
            let why = etcd_cannot_mix(version, cluster.as_deref())?;
            let wait = match etcd_cannot_mix(version, None) {
                None => "if you have cancelled a downgrade, wait until that version is restored; otherwise ",
                Some(_) => "",
            };
            Some(format!(
                "Decklog would reject member {name}, which runs etcd {version}, because {why}: {wait}migrate \
                 all etcd members at once, with brief downtime"
            ))
        });
        problems.collect()
    }

    /// Returns a problem if an etcd downgrade is enabled, or if that cannot be determined.
    pub async fn downgrade_problem(&self) -> Option<String> {
        let enabled = || "a downgrade is enabled: finish or cancel it".to_owned();
        if self.states().any(|state| state.status.downgrade_info.as_ref().is_some_and(|info| info.enabled)) {
            return Some(enabled());
        }
        // etcd 3.5 omits `downgrade_info` from its status, so probe it with a downgrade validation request, which
        // changes nothing.
        if !self.states().all(|state| state.status.version.starts_with("3.5.")) {
            return None;
        }
        let voter = self.states().find(|state| state.decklog.is_none() && !state.status.is_learner)?;
        let request =
            pb::DowngradeRequest { action: DowngradeAction::Validate.into(), version: "3.4".to_owned() };
        let error = voter.client.call(request).await.err()?.to_string();
        Some(match error == ClientError::DowngradeInProcess.text() {
            true => enabled(),
            false => format!("cannot determine whether an etcd downgrade is enabled: {error}"),
        })
    }

    /// Returns a problem if the exported data would nearly fill or exceed etcd's quota. Decklog counts only the data
    /// against the quota, but etcd counts its whole database file.
    async fn quota_problem(&self) -> Result<Option<String>, Error> {
        // A member without a quota reports -1, and etcd 3.5 omits the field.
        let quotas = self.states().filter_map(|state| u64::try_from(state.status.db_size_quota).ok());
        let quota = quotas.filter(|quota| *quota > 0).min();
        let decklog = self.states().find(|state| state.decklog.is_some() && !state.status.is_learner);
        let (Some(quota), Some(decklog)) = (quota, decklog) else { return Ok(None) };
        let (capacity, stored) = (quota / 100 * QUOTA_PERCENT, decklog.status.db_size_in_use.unsigned_abs());
        if stored.saturating_add(MAX_UNSTORED_BYTES).saturating_mul(MAX_GROWTH) <= capacity {
            return Ok(None);
        }
        let needed = decklog.size_in_etcd().await?;
        Ok((needed > capacity).then(|| {
            format!(
                "etcd would need {} MiB for this data, which is above {QUOTA_PERCENT} % of the quota of {} \
                 MiB, and would soon raise NOSPACE: compact, or raise --quota-backend-bytes on all members \
                 to twice the required size",
                needed.div_ceil(MEBIBYTE),
                quota / MEBIBYTE
            )
        }))
    }
}

impl MemberState {
    /// Checks whether the member runs etcd 3.4 or 3.5, and so may hold v2 API data. etcd 3.6 does not start with such
    /// data.
    pub fn may_have_v2_data(&self) -> bool {
        self.decklog.is_none() && ["3.4.", "3.5."].iter().any(|minor| self.status.version.starts_with(minor))
    }

    /// Returns a problem if the member serves the v2 API at its client URL.
    async fn v2_problem(&self) -> Option<String> {
        let response = self.client.get("/v2/keys", MAX_V2_LIST_BYTES).await.ok()?;
        if ![StatusCode::OK, StatusCode::UNAUTHORIZED].contains(&response.status()) {
            return None;
        }
        let list: Value = serde_json::from_slice(response.body()).ok()?;
        Some(match list["node"]["nodes"][0]["key"].as_str() {
            Some(key) => format!(
                "has v2 API data, such as {key:?}, which cannot be converted: delete it, and restart etcd \
                 without --enable-v2"
            ),
            None => "serves the v2 API, whose writes Decklog would not store: restart it without --enable-v2"
                .to_owned(),
        })
    }

    /// Returns the size of the etcd database that an export of this Decklog member would write. A snapshot is that same
    /// file, and its first chunk includes the total size.
    async fn size_in_etcd(&self) -> Result<u64, Error> {
        let client = self.client.with_timeout(Some(FULL_SCAN_TIMEOUT));
        let mut chunks =
            client.open(pb::SnapshotRequest {}, || futures_util::stream::empty().boxed()).await?;
        let first = chunks.next().await?.ok_or_else(|| Error::Broken("the snapshot is empty".to_owned()))?;
        Ok(first.remaining_bytes.saturating_add(first.blob.len() as u64))
    }
}
