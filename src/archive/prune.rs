//! The upkeep of a timeline: finds the base that protects the present, and removes what no wanted moment needs.

use super::{Archive, Base, Error, names};

impl Archive {
    /// The newest complete base, if no later segment is missing.
    pub fn current_base(&self, timeline: u64) -> Result<Option<Base>, Error> {
        for number in self.bases(timeline)?.into_iter().rev() {
            if let Some(base) = self.base_unless_flawed(timeline, number)? {
                let segments = self.segments_from(timeline, number)?;
                let is_whole = (number..).zip(segments).all(|(expected, found)| expected == found);
                return Ok(Some(base).filter(|_| is_whole));
            }
        }
        Ok(None)
    }

    /// Removes all before the newest complete base that is not later than `time`. Bases go first, from the oldest. So
    /// after a crash, every base that is left has its segments.
    pub fn prune(&self, timeline: u64, time: i64) -> Result<(), Error> {
        let (bases, mut first) = (self.bases(timeline)?, 0);
        for number in &bases {
            match self.base_unless_flawed(timeline, *number)? {
                Some(base) if base.header.end.time > time => break,
                Some(base) => first = base.number,
                None => {}
            }
        }
        for number in bases.into_iter().take_while(|number| *number < first) {
            self.remove_base(timeline, number)?;
        }
        let groups = self.numbers(&names::log(timeline))?;
        for group in groups.into_iter().take_while(|group| *group <= names::group_of(first)) {
            let folder = names::group(timeline, group);
            let mut old = self.target.children(&folder)?;
            // A writer that crashed may have left a draft. Its name begins with that of the segment.
            old.retain(|name| {
                name.split('.').next().and_then(names::number).is_some_and(|number| number < first)
            });
            self.target.remove(&folder, &old)?;
        }
        Ok(())
    }

    fn base_unless_flawed(&self, timeline: u64, number: u64) -> Result<Option<Base>, Error> {
        match self.base(timeline, number) {
            Err(error) if error.is_flaw() => {
                tracing::warn!(%error, "a base of the backup cannot be used");
                Ok(None)
            }
            base => base,
        }
    }
}
