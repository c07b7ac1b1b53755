//! Manages *spare* segments: files filled with zeros or obsolete records, which become the WAL's next segments.

use std::io::ErrorKind;

use super::{Error, SHORTAGE_DURATION, Spare, Wal, segment_name};

/// Maximum number of spare segments kept for reuse. One of them is the reserve for a full disk.
pub(crate) const MAX_SPARES: usize = 3;

/// Why the WAL cannot create another segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Shortage {
    Full,
    /// An error other than a full disk, such as missing write permission on the directory.
    Failing,
}

impl Wal {
    /// Returns why the WAL has rejected entries, if the cause may persist. The cause is cleared only once there are two
    /// spare segments (the next segment, and the reserve for a full disk), and creating them is retried every 30
    /// seconds. A period without errors proves nothing, because a follower keeps writing to its reserve.
    pub(crate) fn shortage(&mut self) -> Option<Shortage> {
        if self.last_shortage.is_some_and(|(at, _)| self.clock.now() >= at + SHORTAGE_DURATION) {
            match (self.spares.len()..2).try_for_each(|_| self.create_reserve()) {
                Ok(()) => self.last_shortage = None,
                Err(fault) => self.record_shortage(&fault),
            }
        }
        self.last_shortage.map(|(_, shortage)| shortage)
    }

    pub(super) fn record_shortage(&mut self, fault: &Error) {
        let shortage = if matches!(fault, Error::Full { .. }) { Shortage::Full } else { Shortage::Failing };
        if self.last_shortage.replace((self.clock.now(), shortage)).is_none() && shortage == Shortage::Failing
        {
            tracing::error!(%fault, "cannot create a WAL segment");
        }
    }

    /// Overwrites part of a file. That needs new space if the file system uses copy-on-write, or shares the file with a
    /// file system snapshot. On a full disk, it removes retained segments and then spares until the write succeeds.
    pub(super) fn overwrite(&mut self, name: &str, offset: usize, bytes: &[u8]) -> Result<(), Error> {
        loop {
            match self.disk.write(name, offset as u64, bytes) {
                Err(full @ Error::Full { .. }) => self.free_space(full)?,
                written => return written,
            }
        }
    }

    /// Frees disk space by removing some of the segments retained for lagging members, or else one spare segment.
    /// Returns the error `full` if nothing is left to remove.
    #[cold]
    fn free_space(&mut self, full: Error) -> Result<(), Error> {
        self.record_shortage(&full);
        if self.evict_kept()? {
            return Ok(());
        }
        let spare = self.spares.pop().ok_or(full)?;
        self.disk.remove(&spare.name)
    }

    /// Keeps the file of a segment that is no longer needed for reuse as a future segment, or removes it.
    pub(super) fn discard(&mut self, name: &str, bytes: usize) -> Result<(), Error> {
        let spares = self.spares.len() + usize::from(self.preparing.is_some());
        if spares >= MAX_SPARES
            || (bytes as u64) < self.options.segment_bytes
            || !self.disk.overwrites_in_place(name)
        {
            return self.disk.remove(name);
        }
        let spare = self.spare_name();
        self.disk.rename(name, &spare)?;
        self.spares.push(Spare { name: spare, bytes });
        Ok(())
    }

    /// Starts creating a spare segment in the background once half of the current segment is used and at most one spare
    /// is left.
    pub(super) fn prepare_next_segment(&mut self) {
        if self.preparing.is_some() || self.spares.len() > 1 || 2 * self.offset < self.current().bytes {
            return;
        }
        let (name, bytes) = (self.spare_name(), self.options.segment_bytes);
        let preparing = self.disk.begin_create(&name, bytes);
        let spare = Spare { name, bytes: usize::try_from(bytes).unwrap_or(usize::MAX) };
        self.preparing = preparing.map(|preparing| (spare, preparing));
    }

    /// Creates one more spare segment, unless there are already `count` spares of at least `needed` bytes.
    pub(super) fn ensure_spares(&mut self, needed: usize, count: usize) -> Result<(), Error> {
        if let Some((spare, preparing)) = self.preparing.take() {
            match preparing.join() {
                Ok(Ok(())) => self.spares.push(spare),
                // Only log the error: the code below retries if necessary, and returns any error to the caller.
                Ok(Err(error)) => tracing::debug!(%error, "cannot prepare the next WAL segment"),
                Err(_panic) => tracing::error!("the thread that prepares the next segment panicked"),
            }
        }
        let fitting = self.spares.iter().filter(|spare| spare.bytes >= needed).count();
        if fitting >= count { Ok(()) } else { self.make_spare(needed) }
    }

    /// Called at startup. Keeps at most `MAX_SPARES` spare segments, all of the standard size. A shorter one was left
    /// incomplete by the previous process and is unusable. A longer one was created for a large reservation, and would
    /// otherwise be reused forever.
    pub(super) fn remove_leftover_spares(&mut self) -> Result<(), Error> {
        let is_standard = |spare: &Spare| spare.bytes as u64 == self.options.segment_bytes;
        let (standard, others): (Vec<_>, Vec<_>) = self.spares.drain(..).partition(is_standard);
        self.spares = standard;
        others.iter().try_for_each(|spare| self.disk.remove(&spare.name))?;
        self.remove_excess_spares()
    }

    /// Removes the largest spare segments until `MAX_SPARES` remain. No reservation may depend on them.
    pub(super) fn remove_excess_spares(&mut self) -> Result<(), Error> {
        while self.spares.len() > MAX_SPARES {
            let largest = (0..self.spares.len()).max_by_key(|index| self.spares[*index].bytes);
            let spare = self.spares.remove(largest.expect("there are spare segments"));
            match self.disk.remove(&spare.name) {
                // An operator has deleted the file to free space.
                Err(Error::Io { source, .. }) if source.kind() == ErrorKind::NotFound => {}
                removed => removed?,
            }
        }
        Ok(())
    }

    /// Allocates any holes in the current segment and the spares. The WAL relies on their space being allocated, but
    /// copying the files may have turned their zeros into holes.
    pub(super) fn allocate_holes(&self) {
        let current = segment_name(self.current().id);
        let mut names = std::iter::once(&current).chain(self.spares.iter().map(|spare| &spare.name));
        if let Err(error) = names.try_for_each(|name| self.disk.allocate_holes(name)) {
            tracing::warn!(%error, "the WAL has no reserve for a full disk");
        }
    }

    fn make_spare(&mut self, needed: usize) -> Result<(), Error> {
        let bytes = usize::try_from(self.options.segment_bytes).unwrap_or(usize::MAX).max(needed);
        let name = self.spare_name();
        self.disk.create(&name, bytes as u64)?;
        self.spares.push(Spare { name, bytes });
        Ok(())
    }

    /// Creates the spare segment that serves as the reserve for a full disk. It is used last, so its space is only
    /// allocated, not written.
    pub(super) fn create_reserve(&mut self) -> Result<(), Error> {
        let bytes = self.options.segment_bytes;
        let name = self.spare_name();
        self.disk.allocate(&name, bytes)?;
        self.spares.insert(0, Spare { name, bytes: usize::try_from(bytes).unwrap_or(usize::MAX) });
        Ok(())
    }

    fn spare_name(&mut self) -> String {
        self.next_spare += 1;
        format!("{:016x}.spare", self.next_spare)
    }
}
