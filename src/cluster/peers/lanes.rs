//! Distributes messages between the two connections (*lanes*) to a member. The first lane normally carries all messages
//! in order. While it is slow, the second lane carries everything except appends and proposals. Without it, a large
//! value on a slow network would delay heartbeats, and the leader would lose its leadership.

use super::queue::{LinkQueue, PushResult};
use crate::pipeline::consensus::MessageType;
use crate::wire::peer as pb;

/// The send queues of the two connections to a member. Cheap to clone.
#[derive(Clone)]
pub(super) struct Lanes {
    pub in_order: LinkQueue,
    pub urgent: LinkQueue,
}

impl Lanes {
    pub fn push(&self, messages: Vec<pb::RaftMessage>) -> PushResult {
        if !self.in_order.is_slow() || !self.urgent.is_connected() {
            return self.in_order.push(messages);
        }
        let (urgent, ordered) = messages.into_iter().partition(may_overtake);
        // Push to both queues, even if one of them is full.
        let urgent = self.urgent.push(urgent);
        self.in_order.push(ordered).and(urgent)
    }
}

/// Returns whether a message may use the urgent lane, the second connection to a member, on which it can overtake
/// earlier messages. Appends carry entries or the commit index, and proposals carry entries. They must stay in order,
/// or raft would have to resend them.
fn may_overtake(message: &pb::RaftMessage) -> bool {
    ![MessageType::MsgAppend as u32, MessageType::MsgPropose as u32].contains(&message.kind)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use prometheus::IntCounter;

    use super::super::frames::FrameReader;
    use super::super::queue::{LinkWriter, queue};
    use super::*;
    use crate::net::SharedStream;
    use crate::net::testing::shared;

    /// Opens a connection for `writer`. Returns the local and the remote end.
    async fn connect(writer: &mut LinkWriter) -> (Arc<SharedStream>, SharedStream) {
        let (local, remote) = shared().await;
        let local = Arc::new(local);
        writer.open(local.clone(), IntCounter::new("sent", "bytes").expect("a name"));
        (local, remote)
    }

    fn message(kind: MessageType, bytes: usize) -> pb::RaftMessage {
        let entry = pb::RaftEntry { data: vec![0; bytes].into(), ..Default::default() };
        pb::RaftMessage { kind: kind as u32, entries: vec![entry], ..Default::default() }
    }

    async fn next(stream: &SharedStream, frames: &mut FrameReader) -> (Vec<u32>, u64) {
        let batch: pb::MessageBatch = frames.next(stream).await.expect("read").expect("another batch");
        (batch.messages.iter().map(|message| message.kind).collect(), batch.sent_at)
    }

    #[tokio::test]
    async fn heartbeats_overtake_large_values_and_entries_do_not() {
        let ((in_order, mut first), (urgent, mut second)) = (queue(), queue());
        let lanes = Lanes { in_order, urgent };
        let (local, remote) = connect(&mut first).await;
        let batch = || vec![message(MessageType::MsgHeartbeat, 0), message(MessageType::MsgAppend, 1)];
        let kinds = batch().iter().map(|message| message.kind).collect::<Vec<_>>();
        assert!(lanes.push(vec![message(MessageType::MsgAppend, 20 << 20)]).is_ok());
        while !lanes.in_order.is_slow() {
            tokio::task::yield_now().await;
        }
        // The connection for urgent messages is not open yet, so both messages use the ordered connection.
        assert!(lanes.push(batch()).is_ok());
        let (_local, urgent_stream) = connect(&mut second).await;
        assert!(lanes.push(batch()).is_ok());
        assert_eq!(next(&urgent_stream, &mut FrameReader::new(1000)).await, (vec![kinds[0]], 0));
        let mut frames = FrameReader::new(usize::MAX);
        let reading = async {
            let (_, sent_at) = next(&remote, &mut frames).await;
            (sent_at, next(&remote, &mut frames).await.0, next(&remote, &mut frames).await.0)
        };
        let (sent_at, before, after) = tokio::select! {
            read = reading => read,
            result = first.write(&local) => panic!("the connection ended: {result:?}"),
        };
        assert_eq!((before, after), (kinds.clone(), vec![kinds[1]]));
        // Once the peer acknowledges the large append, the ordered connection is not slow any more, and carries
        // heartbeats again.
        assert!(!first.acknowledge(sent_at + 1) && first.acknowledge(sent_at) && !lanes.in_order.is_slow());
        assert!(lanes.push(batch()).is_ok());
        assert_eq!(next(&remote, &mut frames).await.0, kinds);
    }
}
