//! Limits the processes of `decklog backup follow` to one catch-up from each segment. etcd loads a watch's whole
//! backlog into memory, so a large backlog could crash every member from which it is requested.
//!
//! A claim is a marker object. No restore reads it, so it can be deleted at any time.

use super::{Archive, Error, ObjectDefect, names};

impl Archive {
    /// Claims the catch-up on the revisions after a segment. Returns `false` if it was already claimed.
    ///
    /// # Errors
    /// `Unusable` if the segment is missing; errors of the target.
    pub fn claim_catch_up(&self, timeline: u64, segment: u64) -> Result<bool, Error> {
        // If the target's volume is unmounted, the marker would recreate its directory on the local disk.
        if !self.has_segment(timeline, segment)? {
            return Err(ObjectDefect::Missing.at(&names::segment(timeline, segment)));
        }
        // The random ID lets the target tell a retry of this claim from the claim of another process.
        let id: u64 = rand::random();
        let text =
            format!("decklog backup follow has requested the revisions after this segment ({id:016x}).\n");
        match self.target.create(&names::catch_up(timeline, segment), text.into()) {
            Err(Error::Exists(_)) => return Ok(false),
            created => created?,
        }
        // A target that forbids deletions can still accept a backup, and pruning already reports that condition.
        let directory = names::timeline(timeline);
        if let Err(error) = self.remove_before(&directory, names::catch_up_after, segment) {
            tracing::debug!(%error, "cannot remove old claims of catch-ups");
        }
        Ok(true)
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::config::{AwsVariables, BackupLocation};

    #[test]
    fn a_catch_up_is_claimed_once_and_never_recreates_the_target() {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let path = directory.path().join("backup");
        let archive = Archive::open(&BackupLocation::Directory(path.clone()), None, &AwsVariables::default())
            .expect("the settings are valid");
        assert!(archive.claim_catch_up(1, 7).is_err_and(|error| error.is_defect()));
        assert!(!path.exists());

        archive.target.create(&names::segment(1, 7), Bytes::new()).expect("the directory is writable");
        let claim = || archive.claim_catch_up(1, 7).expect("the segment exists");
        assert_eq!([claim(), claim()], [true, false]);
    }
}
