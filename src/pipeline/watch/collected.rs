//! The events of a watcher that are not sent yet. Owns the rule for where a response ends: always between revisions.

use super::Events;
use crate::base::ids::Revision;
use crate::wire::EncodedEvent;

/// The most bytes in a response with several revisions. gRPC clients refuse messages above 4 MiB by default.
const MAX_JOINED_BYTES: usize = 2 << 20;

/// The revisions that share a response, as in etcd.
#[derive(Clone, Copy)]
pub(super) enum Grouping {
    /// Each revision gets its own response, because some programs take a response for one transaction. For watchers in
    /// sync.
    ByRevision,
    /// As many as fit, for watchers that catch up. All responses name this current revision.
    BySize(Revision),
}

/// Events by revision, in order.
#[derive(Default)]
pub(super) struct CollectedEvents {
    /// Mostly there is only one revision. Keeping the newest outside the vector then saves an allocation.
    newest: Option<(Revision, Events)>,
    older: Vec<(Revision, Events)>,
}

impl CollectedEvents {
    pub fn is_empty(&self) -> bool {
        self.newest.is_none()
    }

    pub fn push(&mut self, revision: Revision, event: EncodedEvent) {
        match &mut self.newest {
            Some((newest, events)) if *newest == revision => events.push(event),
            newest => self.older.extend(newest.replace((revision, Events::from_buf([event])))),
        }
    }

    /// Takes all events. Calls `respond` with the revision of the header and the events of each response.
    pub fn take(&mut self, grouping: Grouping, mut respond: impl FnMut(Revision, Events)) {
        let revisions = std::mem::take(&mut self.older).into_iter().chain(self.newest.take());
        let Grouping::BySize(current) = grouping else {
            return revisions.for_each(|(revision, events)| respond(revision, events));
        };
        let (mut joined, mut joined_bytes) = (Events::new(), 0);
        for (_, events) in revisions {
            let bytes = encoded_bytes(&events);
            if !joined.is_empty() && joined_bytes + bytes > MAX_JOINED_BYTES {
                respond(current, std::mem::take(&mut joined));
                joined_bytes = 0;
            }
            joined.extend(events);
            joined_bytes += bytes;
        }
        respond(current, joined);
    }
}

/// The bytes of events in a response, each with the number and length of its field.
pub(super) fn encoded_bytes(events: &Events) -> usize {
    events.iter().map(|event| event.as_bytes().len() + 8).sum()
}
