//! Warns if a member has only ever run alone, but its `--initial-cluster` lists other members. Outside auto mode, only
//! the first startup reads that list, as in etcd. Several such members would therefore all serve, each with its own
//! data.
//!
//! A cluster that has ever had a second member gets no warning, because membership changes make the list outdated
//! anyway.

use super::directory::inspected_view;
use crate::cluster::start::{ClusterView, stored_view};
use crate::config::Config;
use crate::server::open::{OpenedLog, OpenedStore};

pub(super) fn warn_if_contradicted(config: &Config, wal: &OpenedLog, store: &OpenedStore) {
    let Some(ignored) = &config.member.ignored_list else { return };
    // The metadata files cheaply rule out most members that have ever had a peer. The rest need the WAL, which has the
    // latest membership changes.
    if !stored_view(wal.data_dir.identity(), wal.data_dir.known()).seems_always_alone() {
        return;
    }
    // An unreadable WAL is reported later during startup.
    let Ok(ClusterView { is_sole_voter: true, members, removed, .. }) = inspected_view(wal, store) else {
        return;
    };
    let ([own], []) = (members.as_slice(), removed.as_slice()) else { return };
    let stored: Vec<_> = own.urls.iter().map(|url| format!("{}={url}", own.name)).collect();
    tracing::warn!(
        "{} is ignored, and this member serves alone: the list has {}, but the data belongs to a cluster that \
         has only ever had {}. To bootstrap the listed cluster, stop all members that log this, move aside \
         the contents of their data directories and any --wal-dir, and restart them. The new cluster is \
         empty, so if you need these keys, first save a snapshot and restore it on all listed members: see \
         docs/restore.md. To keep a single member, remove the others from the list",
        ignored.setting,
        ignored.text,
        stored.join(",")
    );
}
