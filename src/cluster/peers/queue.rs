//! The send queue of a link, which holds raft messages in order, grouped into batches. Pushing never blocks. The queue
//! is bounded, but an empty queue accepts a message of any size. While the connection accepts data, the pushing thread
//! writes small batches itself, so that no other thread has to be woken.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use bytes::{Buf, Bytes};
use parking_lot::Mutex;
use prometheus::IntCounter;
use prost::Message as _;
use tokio::sync::Notify;

use super::MAX_BATCH_MESSAGES;
use super::frames::{put_frame, write_some};
use crate::base::memory;
use crate::net::SharedStream;
use crate::wire::peer as pb;

/// Maximum number of batches in the queue; `MAX_QUEUED_BYTES` limits their total size. Raft sends a member less than
/// either limit before it waits for a response.
const MAX_QUEUED_BATCHES: usize = 1024;
const MAX_QUEUED_BYTES: usize = 96 << 20;
/// Size limit of a batch of several messages, far below the receiver's limit. A single message may be larger.
const MAX_BATCH_BYTES: usize = 1 << 20;
/// Largest batch that the pushing thread writes itself. Larger ones are left to the link's task, because encoding them
/// takes a while.
const MAX_DIRECT_WRITE_BYTES: usize = 64 << 10;
/// The sender requests an acknowledgement each time it has queued this many bytes.
const ACK_BYTES: usize = 256 << 10;
/// A connection counts as slow while a requested acknowledgement has been outstanding for longer than this.
const SLOW_ACK: Duration = Duration::from_millis(10);
/// Bytes counted for each message in addition to its encoded length.
const MESSAGE_COST: usize = 64;

/// The result of queuing messages. An error means that messages were lost. It holds those of which certainly no byte
/// was sent.
pub(super) type PushResult = Result<(), Vec<pb::RaftMessage>>;

/// Messages that are sent together in one frame.
#[derive(Default)]
struct QueuedBatch {
    batch: pb::MessageBatch,
    bytes: usize,
}

impl QueuedBatch {
    fn can_fit(&self, bytes: usize) -> bool {
        self.batch.messages.len() < MAX_BATCH_MESSAGES && self.bytes + bytes <= MAX_BATCH_BYTES
    }

    fn push(&mut self, message: pb::RaftMessage, bytes: usize) {
        self.batch.messages.push(message);
        self.bytes += bytes;
    }
}

/// The producer side of a link's send queue, which consensus pushes to. Cheap to clone.
#[derive(Clone)]
pub(super) struct LinkQueue(Arc<Shared>);

/// The consumer side of a link's send queue, which the link's task drains.
pub(super) struct LinkWriter {
    shared: Arc<Shared>,
    /// Encoded messages that were taken from the queue and are not fully written.
    unwritten: Bytes,
}

struct Shared {
    /// The lock is held only for queue access and for short, non-blocking writes.
    state: Mutex<State>,
    wake_writer: Notify,
}

#[derive(Default)]
struct State {
    connection: Option<Connection>,
    batches: VecDeque<QueuedBatch>,
    /// Total size of `batches`.
    bytes: usize,
    /// The remainder of a directly written frame that the connection did not accept. It must be sent before all queued
    /// batches.
    unwritten: Bytes,
    /// True while the link's task is writing and will check the queue again. Meanwhile, all messages are queued instead
    /// of written directly, so that none overtakes another.
    is_writer_busy: bool,
    is_closed: bool,
    /// Bytes pushed since the last request for an acknowledgement.
    bytes_since_ack: usize,
    /// The outstanding request for an acknowledgement: the `sent_at` that the peer will echo, and the local time of the
    /// request.
    pending_ack: Option<(u64, Instant)>,
}

struct Connection {
    stream: Arc<SharedStream>,
    sent_bytes: IntCounter,
}

pub(super) fn queue() -> (LinkQueue, LinkWriter) {
    let shared = Arc::new(Shared { state: Mutex::default(), wake_writer: Notify::new() });
    (LinkQueue(shared.clone()), LinkWriter { shared, unwritten: Bytes::new() })
}

impl LinkQueue {
    /// Queues messages or writes them directly. If the queue fills up, the first message that does not fit and all
    /// later ones are dropped.
    pub fn push(&self, messages: Vec<pb::RaftMessage>) -> PushResult {
        let (mut queued, mut messages) = (QueuedBatch::default(), messages.into_iter());
        while let Some(message) = messages.next() {
            let bytes = message.encoded_len() + MESSAGE_COST;
            let is_full = !queued.batch.messages.is_empty() && !queued.can_fit(bytes);
            if is_full && let Err(unsent) = self.push_batch(std::mem::take(&mut queued)) {
                return Err(unsent.into_iter().chain([message]).chain(messages).collect());
            }
            queued.push(message, bytes);
        }
        if queued.batch.messages.is_empty() { Ok(()) } else { self.push_batch(queued) }
    }

    /// Returns whether an acknowledgement is overdue, in which case new messages would wait behind earlier ones.
    pub fn is_slow(&self) -> bool {
        self.0.state.lock().pending_ack.is_some_and(|(_, since)| since.elapsed() > SLOW_ACK)
    }

    pub fn is_connected(&self) -> bool {
        self.0.state.lock().connection.is_some()
    }

    fn push_batch(&self, mut queued: QueuedBatch) -> PushResult {
        let mut state = self.0.state.lock();
        // An empty queue accepts a batch of any size.
        let has_capacity = state.batches.is_empty()
            || state.batches.len() < MAX_QUEUED_BATCHES
                && state.bytes + queued.bytes <= memory::part(16, MAX_QUEUED_BYTES);
        if state.is_closed || !has_capacity {
            return Err(queued.batch.messages);
        }
        state.bytes_since_ack += queued.bytes;
        if state.pending_ack.is_none() && state.bytes_since_ack > ACK_BYTES {
            queued.batch.sent_at = now_micros();
            (state.pending_ack, state.bytes_since_ack) = (Some((queued.batch.sent_at, Instant::now())), 0);
        }
        if !state.is_writer_busy
            && queued.bytes <= MAX_DIRECT_WRITE_BYTES
            && let Some(connection) = &state.connection
        {
            let mut frame = Vec::new();
            put_frame(&queued.batch, &mut frame);
            let mut frame = Bytes::from(frame);
            connection.sent_bytes.inc_by(frame.len() as u64);
            match connection.stream.try_write(&frame) {
                Ok(written) => frame.advance(written),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                // Only report that the messages were lost. The link's task will hit the same error and reconnect.
                Err(_broken) => return Err(Vec::new()),
            }
            if frame.is_empty() && !connection.stream.needs_flush() {
                return Ok(());
            }
            state.unwritten = frame;
        } else {
            state.bytes += queued.bytes;
            state.batches.push_back(queued);
        }
        let must_wake = !std::mem::replace(&mut state.is_writer_busy, true);
        drop(state);
        if must_wake {
            self.0.wake_writer.notify_one();
        }
        Ok(())
    }
}

impl LinkWriter {
    /// Starts sending new messages over `stream`. Drops the messages that are already queued, because they are
    /// outdated. Returns the number of dropped batches.
    pub fn open(&mut self, stream: Arc<SharedStream>, sent_bytes: IntCounter) -> u64 {
        let lost = self.close();
        self.shared.state.lock().connection = Some(Connection { stream, sent_bytes });
        lost
    }

    /// Detaches the connection, and drops everything that is queued. Returns the number of dropped batches.
    pub fn close(&mut self) -> u64 {
        let mut state = self.shared.state.lock();
        let has_partial_frame = !self.unwritten.is_empty() || !state.unwritten.is_empty();
        self.unwritten.clear();
        let is_closed = state.is_closed;
        let old = std::mem::replace(&mut *state, State { is_closed, ..State::default() });
        drop(state);
        old.batches.len() as u64 + u64::from(has_partial_frame)
    }

    /// Records that the peer has read the batch with this `sent_at`. Returns `true` if the queue was waiting for that
    /// acknowledgement, and `false` otherwise, as for the echo of a ping.
    pub fn acknowledge(&self, sent_at: u64) -> bool {
        self.shared.state.lock().pending_ack.take_if(|(pending_ack, _)| *pending_ack == sent_at).is_some()
    }

    /// Queues an empty batch ahead of all others, which makes the peer echo `sent_at`.
    pub fn ping(&self, sent_at: u64) {
        let batch = pb::MessageBatch { messages: Vec::new(), sent_at };
        let mut state = self.shared.state.lock();
        state.batches.push_front(QueuedBatch { batch, bytes: 0 });
        // No wakeup is needed: the link's task is the caller, and checks the queue when it resumes writing.
        state.is_writer_busy = true;
    }

    /// Writes queued batches to `stream`, and waits for more whenever the queue is empty. Returns only on an error.
    /// Cancel safe.
    ///
    /// # Errors
    /// I/O errors of the connection.
    pub async fn write(&mut self, stream: &SharedStream) -> io::Result<!> {
        loop {
            while !self.unwritten.is_empty() {
                write_some(stream, &mut self.unwritten).await?;
            }
            stream.flush().await?;
            self.unwritten = self.next();
            if self.unwritten.is_empty() {
                self.shared.wake_writer.notified().await;
            }
        }
    }

    /// Takes the next bytes to write from the queue. Returns no bytes if nothing is queued.
    fn next(&self) -> Bytes {
        let mut state = self.shared.state.lock();
        if !state.unwritten.is_empty() {
            return std::mem::take(&mut state.unwritten);
        }
        let mut bytes = 0;
        let fits = |queued: &&QueuedBatch| {
            bytes += queued.bytes;
            bytes <= MAX_BATCH_BYTES
        };
        // A batch above the size limit is sent alone.
        let count = state.batches.iter().take_while(fits).count().max(1).min(state.batches.len());
        let taken: Vec<_> = state.batches.drain(..count).collect();
        state.bytes -= taken.iter().map(|queued| queued.bytes).sum::<usize>();
        state.is_writer_busy = !taken.is_empty();
        let sent_bytes = state.connection.as_ref().map(|connection| connection.sent_bytes.clone());
        drop(state);
        let mut frames = Vec::new();
        taken.iter().for_each(|queued| put_frame(&queued.batch, &mut frames));
        if let Some(sent_bytes) = sent_bytes {
            sent_bytes.inc_by(frames.len() as u64);
        }
        frames.into()
    }
}

pub(super) fn now_micros() -> u64 {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(now.as_micros()).unwrap_or(u64::MAX)
}

impl Drop for LinkWriter {
    fn drop(&mut self) {
        self.shared.state.lock().is_closed = true;
        self.close();
    }
}

#[cfg(test)]
mod tests {
    use prometheus::IntCounter;

    use super::super::frames::FrameReader;
    use super::*;
    use crate::net::testing::shared;

    fn message(index: u64, bytes: usize) -> pb::RaftMessage {
        let entry = pb::RaftEntry { data: vec![0; bytes].into(), ..Default::default() };
        pb::RaftMessage { index, entries: vec![entry], ..Default::default() }
    }

    /// Returns the local and the remote end of a new connection.
    async fn connection() -> (Arc<SharedStream>, SharedStream) {
        let (local, remote) = shared().await;
        (Arc::new(local), remote)
    }

    fn counter() -> IntCounter {
        IntCounter::new("sent", "bytes").expect("a name")
    }

    /// Reads the next `count` messages, and returns their indexes, grouped by batch.
    async fn receive(stream: &SharedStream, count: usize) -> Vec<Vec<u64>> {
        let mut frames = FrameReader::new(usize::MAX);
        let mut batches = Vec::new();
        while batches.iter().map(Vec::len).sum::<usize>() < count {
            let batch: pb::MessageBatch = frames.next(stream).await.expect("read").expect("another batch");
            let bytes = batch.encoded_len();
            assert!(bytes <= MAX_BATCH_BYTES || batch.messages.len() == 1, "{bytes} bytes");
            assert!(batch.messages.len() <= MAX_BATCH_MESSAGES);
            batches.push(batch.messages.iter().map(|message| message.index).collect());
        }
        batches
    }

    /// Calls `fill` on the queue, and runs the writer until `count` messages have arrived. Returns their indexes,
    /// grouped by batch.
    async fn written(
        (queue, mut writer): (LinkQueue, LinkWriter),
        fill: impl FnOnce(&LinkQueue),
        count: usize,
    ) -> Vec<Vec<u64>> {
        let (local, remote) = connection().await;
        assert_eq!(writer.open(local.clone(), counter()), 0);
        fill(&queue);
        let batches = tokio::select! {
            batches = receive(&remote, count) => batches,
            result = writer.write(&local) => panic!("the connection ended: {result:?}"),
        };
        let state = writer.shared.state.lock();
        assert!(state.batches.is_empty() && state.bytes == 0);
        batches
    }

    #[tokio::test]
    async fn batches_respect_the_receivers_byte_limit() {
        let third = MAX_BATCH_BYTES / 3;
        // Raft sends such a burst when it fills the in-flight window of a lagging member.
        let fill = |queue: &LinkQueue| {
            assert!(queue.push((0..64).map(|index| message(index, third)).collect()).is_ok())
        };
        let batches = written(queue(), fill, 64).await;
        assert!(batches.iter().all(|batch| batch.len() <= 2), "{batches:?}");
        assert_eq!(batches.concat(), (0..64).collect::<Vec<_>>());
    }

    #[tokio::test]
    async fn an_oversized_message_is_sent_alone_in_order() {
        let fill = |queue: &LinkQueue| {
            assert!(
                queue.push(vec![message(0, 1), message(1, 3 << 20), message(2, 1), message(3, 1)]).is_ok()
            );
            assert!(queue.push(vec![message(4, 1)]).is_ok());
        };
        assert_eq!(written(queue(), fill, 5).await, [vec![0], vec![1], vec![2, 3], vec![4]]);
    }

    #[tokio::test]
    async fn batches_respect_the_receivers_message_limit() {
        let limit = MAX_BATCH_MESSAGES as u64;
        let fill = |queue: &LinkQueue| {
            assert!(queue.push((0..=limit).map(|index| message(index, 0)).collect()).is_ok())
        };
        let batches = written(queue(), fill, MAX_BATCH_MESSAGES + 1).await;
        assert_eq!(batches.concat(), (0..=limit).collect::<Vec<_>>());
    }

    #[tokio::test]
    async fn small_messages_are_written_without_the_links_task() {
        let (local, remote) = connection().await;
        let (queue, mut writer) = queue();
        let sent_bytes = counter();
        writer.open(local, sent_bytes.clone());
        assert!(queue.push(vec![message(0, 1), message(1, 1)]).is_ok());
        assert_eq!(receive(&remote, 2).await, [[0, 1]]);
        assert!(sent_bytes.get() > 0);
        drop(remote);
        drop(writer);
        assert!(queue.push(vec![message(2, 1)]).is_err(), "the link is gone");
    }

    /// The remainder of a partly written message is sent before all other messages, whichever thread writes it.
    #[tokio::test]
    async fn nothing_overtakes_a_partly_written_message() {
        let (local, remote) = connection().await;
        let (queue, mut writer) = queue();
        writer.open(local.clone(), counter());
        let mut sent = 0;
        while writer.shared.state.lock().unwritten.is_empty() {
            assert!(queue.push(vec![message(sent, 50_000)]).is_ok());
            sent += 1;
        }
        for _ in 0..3 {
            assert!(queue.push(vec![message(sent, 1)]).is_ok());
            sent += 1;
        }
        let batches = tokio::select! {
            batches = receive(&remote, usize::try_from(sent).expect("a few")) => batches,
            result = writer.write(&local) => panic!("the connection ended: {result:?}"),
        };
        assert_eq!(batches.concat(), (0..sent).collect::<Vec<_>>());
    }

    /// Prevents this bug: a message above the queue's size limit was never replicated, although `--max-request-bytes`
    /// may allow it.
    #[test]
    fn an_empty_queue_takes_a_message_above_the_limits() {
        let (queue, mut writer) = queue();
        assert!(queue.push(vec![message(0, MAX_QUEUED_BYTES)]).is_ok());
        assert!(queue.push(vec![message(1, 1)]).is_err());
        assert_eq!(writer.close(), 1);
    }

    #[tokio::test]
    async fn a_full_queue_drops_all_later_messages() {
        let (queue, mut writer) = queue();
        let kept = (MAX_QUEUED_BYTES >> 20) as u64 - 1;
        let large = |index| message(index, (1 << 20) + 1);
        assert!(queue.push((0..200).map(large).chain([message(200, 1)]).collect()).is_err());
        assert_eq!(writer.close(), kept);
        assert_eq!(
            written((queue, writer), |queue| assert!(queue.push(vec![large(201)]).is_ok()), 1).await,
            [[201]]
        );
    }
}
