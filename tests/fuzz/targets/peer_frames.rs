//! The frames that another member sends on a real connection: a greeting, then batches of raft's messages.

use std::io;
use std::sync::LazyLock;

use decklog::internal::consensus::{Message, MessageType, from_wire, to_wire};
use decklog::internal::fuzzing::peers as fuzzing;
use decklog::internal::net::{Socket, Stream};
use decklog::internal::wire::peer as pb;
use tokio::io::AsyncWriteExt;
use tokio::net::UnixStream;
use tokio::runtime::{Builder, Runtime};

use super::{commands, entry};

static RUNTIME: LazyLock<Runtime> =
    LazyLock::new(|| Builder::new_current_thread().enable_io().build().expect("a runtime starts"));

pub fn seeds() -> Vec<Vec<u8>> {
    let hello = pb::Hello { cluster: 8, from: 7, to: 1, ..Default::default() };
    let batch = |kind: MessageType, data: Option<_>| {
        let entries = data.map(|data| pb::RaftEntry { kind: 0, term: 2, index: 10, data });
        let base = pb::RaftMessage { from: 7, to: 1, term: 2, log_term: 2, index: 9, ..Default::default() };
        let message = pb::RaftMessage { kind: kind as u32, entries: entries.into_iter().collect(), ..base };
        pb::MessageBatch { messages: vec![message], sent_at: 5 }
    };
    let small =
        [batch(MessageType::MsgAppend, Some(entry(commands()))), batch(MessageType::MsgHeartbeat, None)];
    // A large frame keeps the buffer that it was read into.
    let large = [batch(MessageType::MsgPropose, Some(vec![7; 33 << 10].into()))];
    vec![fuzzing::encode(&hello, &small), fuzzing::encode(&hello, &large)]
}

pub fn run(input: &[u8]) -> bool {
    let Ok(messages) = RUNTIME.block_on(transfer(input)) else { return false };
    for message in &messages {
        assert_eq!(from_wire(to_wire(message.clone())).as_ref(), Ok(message), "it cannot be forwarded");
    }
    !messages.is_empty()
}

async fn transfer(input: &[u8]) -> io::Result<Vec<Message>> {
    let (mut sender, receiver) = UnixStream::pair().expect("sockets are created");
    let send = async move { sender.write_all(input).await };
    let (_, received) = tokio::join!(send, fuzzing::receive(Stream::Plain(Socket::Unix(receiver)).into()));
    received
}
