//! Saves the member list to a file, so that a member that loses its store knows where to request a snapshot. The file
//! is only a hint: the peer that receives the request checks the requester's identity.

use std::sync::Arc;
use std::time::Duration;

use super::bootstrap::to_initial_member;
use crate::base::recent_warnings::RecentWarnings;
use crate::base::ticks;
use crate::state::members::{Members, Membership};
use crate::storage::datadir::KnownMembers;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Saves the member list whenever it has changed, until the future is dropped.
pub async fn run(members: Members, known: Arc<KnownMembers>) {
    let mut ticks = ticks::every(CHECK_INTERVAL);
    let mut saved: Option<Arc<Membership>> = None;
    let warnings = RecentWarnings::new();
    loop {
        ticks.tick().await;
        let now = members.now();
        if saved.as_ref().is_some_and(|saved| Arc::ptr_eq(saved, &now)) {
            continue;
        }
        let list = now.list();
        let known = known.clone();
        let written = tokio::task::spawn_blocking(move || {
            known.set_members(list.iter().map(to_initial_member).collect())
        });
        match written.await {
            Ok(Ok(())) => saved = Some(now),
            Ok(Err(error)) if warnings.admit(error.to_string()) => {
                tracing::warn!(%error, "cannot save the member list")
            }
            Ok(Err(_already_logged)) => {}
            Err(error) => tracing::warn!(%error, "cannot save the member list"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_persistent_failure_is_logged_only_once() {
        let dir = tempfile::tempdir().expect("a folder");
        let (root, log) = (dir.path().join("missing"), tempfile::NamedTempFile::new().expect("a file"));
        let known = Arc::new(KnownMembers::of(&root).expect("a missing file counts as empty"));
        let output = Arc::new(log.reopen().expect("opened"));
        let _logging =
            tracing::subscriber::set_default(tracing_subscriber::fmt().with_writer(output).finish());
        let saving = run(Members::new(Membership::default()), known);
        tokio::time::timeout(10 * CHECK_INTERVAL, saving).await.expect_err("it runs until it is dropped");
        let log = std::io::read_to_string(log).expect("read");
        assert_eq!(log.matches("cannot save the member list").count(), 1, "{log}");
    }
}
