//! A second record of a member's last vote, outside its log. A log that has lost its end, or was replaced by an older
//! copy, may look intact. This file shows that it lacks a vote. A start with `auto` creates it.

use std::fs;
use std::path::{Path, PathBuf};

use super::layout::MEMBER;
use super::{DataDir, Error, io_error, replace_file};
use crate::storage::checksum;

pub(super) const FILE: &str = "auto.vote";

pub(crate) struct VoteFile {
    dir: PathBuf,
    /// The member's id and incarnation. The file of an earlier member does not count.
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

    /// The term of the vote. `None` if the file is missing or damaged, which leaves the log as the only record.
    pub fn read(&self) -> Option<u64> {
        let text = fs::read_to_string(self.dir.join(FILE)).ok()?;
        let term = text.split_once(' ')?.0.parse().ok()?;
        (text.trim_end() == self.line(term)).then_some(term)
    }

    /// The log must have the vote by now.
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
