//! Connects the backup writer, which normally runs inside a member, to the current feed of `decklog backup follow`.

use std::io;
use std::sync::{Arc, Weak};
use std::thread::Builder;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::runtime::Handle;

use super::feed::Feed;
use super::health::Health;
use crate::backup::{SegmentAuthor, SourceState, records};
use crate::base::ids::Term;
use crate::cluster::backup_writer::{BackupHost, BackupState, Error, uptime};

pub(super) struct ClientHost {
    runtime: Handle,
    health: Arc<Health>,
    /// Replaced for each new connection. The lock is held only to read or replace the reference.
    feed: Mutex<Weak<Feed>>,
}

impl ClientHost {
    pub fn new(runtime: Handle, health: Arc<Health>) -> Self {
        Self { runtime, health, feed: Mutex::default() }
    }

    pub fn attach(&self, feed: &Arc<Feed>) {
        *self.feed.lock() = Arc::downgrade(feed);
    }
}

impl BackupHost for ClientHost {
    fn time_of_day(&self) -> i64 {
        records::now()
    }

    fn uptime(&self) -> Duration {
        uptime()
    }

    fn leader_term(&self) -> Option<Term> {
        None
    }

    fn catch_up(&self) -> Result<u64, Error> {
        let feed = self.feed.lock().upgrade().ok_or(Error::WatchEnded)?;
        // Drop the cause of a failed barrier. The feed makes its own barrier every second, so if the failure lasts, the
        // feed ends and reports it.
        self.runtime.block_on(feed.catch_up()).map(|_| feed.index()).or(Err(Error::WatchEnded))
    }

    fn author(&self) -> Option<SegmentAuthor> {
        self.feed.lock().upgrade().map(|feed| feed.author)
    }

    fn source_state(&self) -> Option<SourceState> {
        let has_old_users = self.health.old_users.get() == 1;
        self.feed.lock().upgrade().map(|feed| SourceState { has_old_users, ..feed.source() })
    }

    /// Returns `None`, because a backup follower has no data directory in which to keep the timeline and key ID.
    fn read_backup_state(&self) -> Option<BackupState> {
        None
    }

    fn write_backup_state(&self, _state: &BackupState) -> io::Result<()> {
        Ok(())
    }

    fn spawn(&self, work: Box<dyn FnOnce() + Send>) -> io::Result<()> {
        Builder::new().name("backup-base".to_owned()).spawn(work).map(drop)
    }
}
