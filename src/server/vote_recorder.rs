//! Writes the term of each vote to the `VoteFile`, after the log has the vote and before it is sent. A thread of its own
//! does that, because the file is on the store's disk, whose faults must not stop an election.

use std::io;
use std::sync::mpsc::{SyncSender, sync_channel};
use std::time::Duration;

use crate::pipeline::consensus::{Message, Network, Transport, is_vote};
use crate::state::members::Membership;
use crate::storage::datadir::VoteFile;

pub(super) struct VoteRecorder {
    /// Each term comes with the way back for its confirmation. While the queue is full, votes are not recorded.
    terms: SyncSender<(u64, SyncSender<()>)>,
    last_term: u64,
    /// How long a vote waits for the file.
    timeout: Duration,
}

struct RecordingTransport {
    recorder: VoteRecorder,
    inner: Box<dyn Transport>,
}

impl VoteRecorder {
    /// The thread ends when this is dropped.
    pub fn start(file: VoteFile, timeout: Duration) -> io::Result<Self> {
        let (terms, requests) = sync_channel::<(u64, SyncSender<()>)>(1);
        std::thread::Builder::new().name("votes".to_owned()).spawn(move || {
            for (term, confirmation) in requests {
                match file.write(term) {
                    // The vote may have left without it.
                    Ok(()) => confirmation.send(()).unwrap_or_default(),
                    Err(error) => tracing::warn!(%error, "cannot record a vote outside the WAL"),
                }
            }
        })?;
        Ok(Self { terms, last_term: 0, timeout })
    }

    pub fn wrap_transport(self, inner: Box<dyn Transport>) -> Box<dyn Transport> {
        Box::new(RecordingTransport { recorder: self, inner })
    }

    fn record(&mut self, term: u64) {
        self.last_term = term;
        let (confirmation, confirmed) = sync_channel(1);
        if self.terms.try_send((term, confirmation)).is_err() || confirmed.recv_timeout(self.timeout).is_err()
        {
            tracing::info!(term, "sending a vote that is so far recorded only in the WAL");
        }
    }
}

impl Network for RecordingTransport {
    fn send(&mut self, message: Message) {
        if is_vote(&message) && message.term > self.recorder.last_term {
            self.recorder.record(message.term);
        }
        self.inner.send(message);
    }

    fn send_buffered(&mut self) {
        self.inner.send_buffered();
    }
}

impl Transport for RecordingTransport {
    fn set_members(&mut self, members: &Membership) {
        self.inner.set_members(members);
    }

    fn stopped_leading(&mut self) {
        self.inner.stopped_leading();
    }
}
