//! Saves the list of members to a file. After the loss of its store, a member reads there whom to ask for a snapshot.
//! The file is only a hint: the member that is asked checks who asks.

use std::sync::Arc;
use std::time::Duration;

use super::bootstrap::to_initial_member;
use crate::base::ticks;
use crate::state::members::{Members, Membership};
use crate::storage::datadir::KnownMembers;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Runs until it is dropped.
pub async fn run(members: Members, known: Arc<KnownMembers>) {
    let mut ticks = ticks::every(CHECK_INTERVAL);
    let mut noted: Option<Arc<Membership>> = None;
    loop {
        ticks.tick().await;
        let now = members.now();
        if noted.as_ref().is_some_and(|noted| Arc::ptr_eq(noted, &now)) {
            continue;
        }
        let list = now.list();
        let known = known.clone();
        let written = tokio::task::spawn_blocking(move || {
            known.set_members(list.iter().map(to_initial_member).collect())
        });
        match written.await {
            Ok(Ok(())) => noted = Some(now),
            Ok(Err(error)) => {
                tracing::warn!(%error, "cannot save the member list")
            }
            Err(error) => tracing::warn!(%error, "cannot save the member list"),
        }
    }
}
