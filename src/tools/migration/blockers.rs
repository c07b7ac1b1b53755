//! Finds the things that would fail a conversion, or the member after it, while all members still run.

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
/// etcd's file must fit into this share of the quota, because it grows with the next writes.
const QUOTA_PERCENT: u64 = 90;
/// Page headers and unused ends of pages make etcd's file less than this many times as large as Decklog's data.
const MAX_GROWTH: u64 = 5;
/// Decklog reports the size of its store, which may lack this much of the newest data.
const MAX_UNSTORED_BYTES: u64 = 64 * MEBIBYTE;

impl MigrationState {
    /// The faults that concern members of etcd before their take-over.
    pub async fn take_over_blockers(&self) -> Vec<String> {
        let mut problems = Vec::from_iter(self.downgrade_problem().await);
        for (member, state) in self.responding().filter(|(_, state)| state.may_have_v2_data()) {
            problems
                .extend(state.v2_problem().await.map(|problem| format!("member {} {problem}", member.name)));
        }
        problems
    }

    /// The faults that concern members of Decklog before their export.
    pub async fn export_blockers(&self) -> Result<Vec<String>, Error> {
        let mut problems = Vec::new();
        for member in self.with_standbys() {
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

    /// The members of etcd to which Decklog would open no new link. Links that exist hide this until the next stop.
    pub fn rejected_versions(&self) -> Vec<String> {
        // Without a downgrade, a cluster of etcd has the version of its oldest member.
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

    /// The fault, if a downgrade is or may be enabled.
    pub async fn downgrade_problem(&self) -> Option<String> {
        let enabled = || "a downgrade is enabled: finish or cancel it".to_owned();
        if self.states().any(|state| state.status.downgrade_info.as_ref().is_some_and(|info| info.enabled)) {
            return Some(enabled());
        }
        // The status of etcd 3.5 has no such field. A validation changes nothing.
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

    /// Decklog counts only the data against the quota, but etcd counts its whole file.
    async fn quota_problem(&self) -> Result<Option<String>, Error> {
        // A member without a quota reports -1, and etcd 3.5 reports none.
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
    /// etcd 3.6 does not start with such data.
    pub fn may_have_v2_data(&self) -> bool {
        self.decklog.is_none() && ["3.4.", "3.5."].iter().any(|minor| self.status.version.starts_with(minor))
    }

    /// `None` if the member does not serve the v2 API at this URL.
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

    /// A snapshot of Decklog is the file that an export writes. Its first piece tells the size.
    async fn size_in_etcd(&self) -> Result<u64, Error> {
        let client = self.client.with_timeout(Some(FULL_SCAN_TIMEOUT));
        let mut chunks =
            client.open(pb::SnapshotRequest {}, || futures_util::stream::empty().boxed()).await?;
        let first = chunks.next().await?.ok_or_else(|| Error::Broken("the snapshot is empty".to_owned()))?;
        Ok(first.remaining_bytes.saturating_add(first.blob.len() as u64))
    }
}
