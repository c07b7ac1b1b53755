//! The queue through which linearizable readers reach the consensus loop.
//!
//! A running ReadIndex round cannot serve readers that arrive later, and the loop checks this queue after each round. A
//! reader therefore wakes the loop only if no round is running and it is the first in the queue.

use std::sync::Arc;

use parking_lot::Mutex;

use super::ConsensusError;
use super::event_loop::MAX_QUEUED_REQUESTS;
use super::read_index::ReadReply;

/// The sending end of the read queue. Cheap to clone. It has a lock, because readers arrive from every client-facing
/// thread.
#[derive(Clone)]
pub(super) struct ReadQueueSender(Arc<Mutex<WaitingReaders>>);

/// The receiving end of the read queue, which the consensus loop holds.
pub(super) struct ReadQueue(Arc<Mutex<WaitingReaders>>);

struct WaitingReaders {
    readers: Vec<ReadReply>,
    /// The next reader that is queued must wake the consensus loop.
    must_wake_loop: bool,
    is_closed: bool,
}

pub(super) fn read_queue() -> (ReadQueueSender, ReadQueue) {
    let state = WaitingReaders { readers: Vec::new(), must_wake_loop: true, is_closed: false };
    let shared = Arc::new(Mutex::new(state));
    (ReadQueueSender(shared.clone()), ReadQueue(shared))
}

impl ReadQueueSender {
    /// Adds a reader. Returns whether the caller must wake the loop.
    ///
    /// # Errors
    /// `TooManyRequests`, `Stopped`.
    pub fn push(&self, reader: ReadReply) -> Result<bool, ConsensusError> {
        let mut state = self.0.lock();
        if state.is_closed {
            return Err(ConsensusError::Stopped);
        }
        if state.readers.len() >= MAX_QUEUED_REQUESTS {
            return Err(ConsensusError::TooManyRequests);
        }
        state.readers.push(reader);
        Ok(std::mem::take(&mut state.must_wake_loop))
    }
}

impl ReadQueue {
    /// Removes and returns all readers. If there were none, the next reader must wake the loop. If there were some, the
    /// loop checks the queue again without being woken.
    pub fn drain(&self) -> Vec<ReadReply> {
        let mut state = self.0.lock();
        state.must_wake_loop = state.readers.is_empty();
        std::mem::take(&mut state.readers)
    }

    /// Stops new readers from waking the loop, which checks the queue anyway after the running ReadIndex round. Queued
    /// readers stay in the queue.
    pub fn disable_wakeup(&self) {
        self.0.lock().must_wake_loop = false;
    }
}

impl Drop for ReadQueue {
    /// Closes the queue when the loop exits. Waiting readers get an error, because their channels close.
    fn drop(&mut self) {
        let mut state = self.0.lock();
        state.is_closed = true;
        let left = std::mem::take(&mut state.readers);
        drop(state);
        drop(left);
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::oneshot;

    use super::*;
    use crate::base::reply_queue::ReplyQueue;

    fn reader() -> (ReadReply, oneshot::Receiver<Result<(), ConsensusError>>) {
        let (reply, receiver) = oneshot::channel();
        (ReadReply { reply, reply_queue: ReplyQueue::current() }, receiver)
    }

    #[test]
    fn the_loop_is_woken_only_when_needed() {
        let (read_sender, read_queue) = read_queue();
        assert_eq!([read_sender.push(reader().0), read_sender.push(reader().0)], [Ok(true), Ok(false)]);
        assert_eq!(read_queue.drain().len(), 2);
        // After it took readers, the loop checks the queue once more.
        assert_eq!(read_queue.drain().len(), 0);
        assert_eq!(read_sender.push(reader().0), Ok(true));
        read_queue.disable_wakeup();
        assert_eq!(read_sender.push(reader().0), Ok(false));
        assert_eq!(read_queue.drain().len(), 2);
        read_queue.disable_wakeup();
        assert_eq!(read_sender.push(reader().0), Ok(false));
    }

    #[test]
    fn a_full_or_closed_queue_refuses_readers() {
        let (read_sender, read_queue) = read_queue();
        let mut receivers: Vec<_> = (0..MAX_QUEUED_REQUESTS)
            .map(|_| {
                let (reader, receiver) = reader();
                read_sender.push(reader).expect("there is room");
                receiver
            })
            .collect();
        assert_eq!(read_sender.push(reader().0), Err(ConsensusError::TooManyRequests));
        drop(read_queue);
        let closed = oneshot::error::TryRecvError::Closed;
        assert!(receivers.iter_mut().all(|receiver| receiver.try_recv() == Err(closed.clone())));
        assert_eq!(read_sender.push(reader().0), Err(ConsensusError::Stopped));
    }
}
