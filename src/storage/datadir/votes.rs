//! A second record of a member's last vote, outside the WAL. A WAL that has lost its end, or was replaced by an older
//! copy, may look intact, and the member could then vote twice in one term. This file reveals the missing vote. It is
//! created at startup with `--initial-cluster-state=auto`.

use std::fs;
use std::path::{Path, PathBuf};

use super::layout::MEMBER;
use super::{DataDir, Error, io_error, replace_file};
use crate::storage::checksum;

pub(super) const FILE: &str = "auto.vote";

pub(crate) struct VoteFile {
    dir: PathBuf,
    /// The member's ID and incarnation (data directory ID). A file written by an earlier member is ignored.
    owner: (u64, u64),
}

impl DataDir {
    pub(crate) fn vote_file(&self) -> VoteFile {
        VoteFile::of(self.root(), self.member().0, self.incarnation().0)
    }
}

impl VoteFile {
    pub fn of(root: &Path, member: u64, incarnation: u64) -> Self {
        Self { dir: root.join(MEMBER), owner: (member, incarnation) }
    }

    /// Returns the term of the last recorded vote. Returns `None` if the file is missing or damaged, which leaves the
    /// WAL as the only record.
    pub fn read(&self) -> Option<u64> {
        let text = fs::read_to_string(self.dir.join(FILE)).ok()?;
        let term = text.split_once(' ')?.0.parse().ok()?;
        (text.trim_end() == self.line(term)).then_some(term)
    }

    /// Records a vote in `term`. The vote must already be in the WAL, or a crash would make the WAL look outdated.
    ///
    /// # Errors
    /// `Io`.
    pub fn write(&self, term: u64) -> Result<(), Error> {
        replace_file(&self.dir, &format!("{FILE}.new"), FILE, &self.line(term))
            .map_err(|source| io_error(&self.dir.join(FILE), source))
    }

    fn line(&self, term: u64) -> String {
        let fields = format!("{term} {:016x} {:016x}", self.owner.0, self.owner.1);
        format!("{fields} {:08x}", checksum::of(&[fields.as_bytes()]))
    }
}
