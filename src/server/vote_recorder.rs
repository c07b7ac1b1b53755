//! Keeps a second record of this member's last vote, with which startup can detect an outdated WAL. The term of each
//! vote is written to the `VoteFile` after the WAL has the vote, and before the vote is sent. A separate thread writes
//! the file, because it is on the store's disk, whose faults must not block an election.

use std::io;
use std::sync::mpsc::{SyncSender, sync_channel};
use std::time::Duration;

use crate::pipeline::consensus::{Message, Network, Transport, is_vote};
use crate::state::members::Membership;
use crate::storage::datadir::VoteFile;

pub(super) struct VoteRecorder {
    /// The queue to the writer thread. Each term comes with a channel that confirms the write. While the queue is full,
    /// votes are sent without being recorded.
    terms: SyncSender<(u64, SyncSender<()>)>,
    last_term: u64,
    /// How long a raft vote waits for the vote file to be written before it is sent anyway.
    timeout: Duration,
}

struct RecordingTransport {
    recorder: VoteRecorder,
    inner: Box<dyn Transport>,
}

impl VoteRecorder {
    /// Starts the writer thread, which exits when the recorder is dropped.
    pub fn start(file: VoteFile, timeout: Duration) -> io::Result<Self> {
        let (terms, requests) = sync_channel::<(u64, SyncSender<()>)>(1);
        std::thread::Builder::new().name("votes".to_owned()).spawn(move || {
            for (term, confirmation) in requests {
                match file.write(term) {
                    // The receiver is gone if the vote timed out and was sent without this confirmation.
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
