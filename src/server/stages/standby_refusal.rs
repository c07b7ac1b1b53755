//! Refuses to run a standby (a permanent learner) in a mixed cluster, whose members may run etcd. etcd pauses writes
//! while it hashes, so a standby cannot compare a large store with it, and could back up a state that never existed.
//!
//! A voter is never refused, because it ignores `--standby`, and the cluster may need its vote.

use std::sync::Arc;

use futures_util::future::join_all;

use super::standby::CHECK_INTERVAL;
use crate::base::ticks;
use crate::cluster::peers::fetch_etcd_members;
use crate::config::Config;
use crate::net::Tls;
use crate::pipeline::consensus::{Handle, memberships_in_wal};
use crate::server::Error;
use crate::state::members::Membership;
use crate::storage::datadir::{self, DataDirPaths};
use crate::storage::disk::RealDisk;
use crate::storage::wal::{Owner, Wal, WalOptions};
use crate::storage::{DiskStore, DiskStoreOptions, EtcdVersions, Store};

const REFUSAL: &str = "a standby cannot run in a cluster that has etcd members or an unfinished migration. Remove \
                       it with etcdctl member remove, and run decklog backup follow on the same backup target; \
                       see CHANGELOG.md#replace-a-standby-beside-etcd";

/// Refuses `--standby` if the data belongs to a learner of a mixed cluster, or if this member would join etcd. Changes
/// no file.
pub(in crate::server) async fn refuse_standby_beside_etcd(config: &Config, tls: &Tls) -> Result<(), Error> {
    if !config.member.is_standby {
        return Ok(());
    }
    let is_beside_etcd = match datadir::is_initialised(&config.data_dir) {
        true => holds_learner_beside_etcd(config).unwrap_or_else(|error| {
            // Opening the member reports or repairs the fault, and `until_mixed` then decides.
            tracing::debug!(%error, "cannot read the membership of this standby");
            false
        }),
        false => lists_etcd(config, tls).await,
    };
    if is_beside_etcd { Err(Error::StartupRefused(REFUSAL.to_owned())) } else { Ok(()) }
}

/// Waits until this member is a standby of a mixed cluster, and returns why it must stop. This covers clusters in which
/// startup found no etcd member. Call it once the member has caught up, because older entries may precede the end of a
/// migration.
pub(super) async fn until_mixed(consensus: &Handle) -> String {
    let (progress, mut ticks) = (consensus.progress(), ticks::every(CHECK_INTERVAL));
    while progress.is_standby() {
        if progress.mixed().is_some() {
            return REFUSAL.to_owned();
        }
        ticks.tick().await;
    }
    std::future::pending().await
}

/// Reads the WAL and the store directly, because opening the data directory may update its files.
fn holds_learner_beside_etcd(config: &Config) -> Result<bool, Error> {
    let paths = DataDirPaths::of(&config.data_dir, config.wal_dir.as_deref());
    // Opening a large store is slow, so skip it for a member that has never met etcd.
    if EtcdVersions::next_to(&paths.store()).list()?.is_empty() {
        return Ok(false);
    }
    let identity = datadir::identity(&config.data_dir)?;
    let _lock = datadir::lock(&paths)?;
    let owner = Owner { member: identity.member, cluster: identity.cluster };
    let disk = Arc::new(RealDisk::existing(&paths.wal_dir));
    let (_, content) = Wal::open_unchanged(disk, owner, WalOptions::default()).map_err(Error::from_wal)?;
    let options = DiskStoreOptions::for_this_machine();
    let store = DiskStore::open_unchanged(&paths.store(), &options, content.begins_after, &mut |_| {})?;
    // Use the whole WAL, because a crash can lose the commit index of a promotion, or of the end of a migration.
    let [_, members] = memberships_in_wal(&content, store.applied().index, Membership::of_store(&store)?)
        .map_err(Error::from_wal)?;
    Ok(members.mixed().is_some() && !members.voters().contains(&identity.member.0))
}

/// Returns whether etcd responds at a peer URL in `--initial-cluster`.
async fn lists_etcd(config: &Config, tls: &Tls) -> bool {
    let others = config.member.initial.iter().filter(|member| member.id != config.member.id);
    let requests = others.flat_map(|member| &member.peer_urls).map(|url| fetch_etcd_members(url, tls));
    join_all(requests).await.iter().any(Option::is_some)
}
