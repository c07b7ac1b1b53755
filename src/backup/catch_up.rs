//! Limits the processes of `decklog backup follow` to one catch-up from each segment. etcd loads a watch's whole
//! backlog into memory, so a large backlog could crash every member from which it is requested.
//!
//! A claim is a marker object. No restore reads it, so it can be deleted at any time.

use bytes::Bytes;

use super::{Archive, Error, Segment, names};

impl Archive {
    /// Claims the catch-up on the revisions after `head`. Returns `false` if it was already claimed.
    pub fn claim_catch_up(&self, head: &Segment) -> Result<bool, Error> {
        let text =
            Bytes::from_static(b"decklog backup follow has requested the revisions after this segment.\n");
        match self.target.create(&names::catch_up(head.timeline, head.number), text) {
            Err(Error::Exists(_)) => return Ok(false),
            created => created?,
        }
        // A target that forbids deletions can still accept a backup, and pruning already reports that condition.
        let directory = names::timeline(head.timeline);
        if let Err(error) = self.remove_before(&directory, names::catch_up_after, head.number) {
            tracing::debug!(%error, "cannot remove old claims of catch-ups");
        }
        Ok(true)
    }
}
