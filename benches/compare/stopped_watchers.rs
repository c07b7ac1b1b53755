//! Watchers that stop reading, and resume later.

use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::thread::JoinHandle;

use decklog::internal::wire::etcdserverpb as pb;
use tokio::sync::oneshot;
use tokio::task::JoinSet;
use tonic::Status;

use crate::client;

/// Watchers on a dedicated thread, which does not read from its sockets until `resume` sends it the last revision to
/// read.
pub struct StoppedWatchers {
    last_revision_sender: SyncSender<i64>,
    thread: JoinHandle<Result<(), String>>,
}

impl StoppedWatchers {
    /// Opens watchers of all keys from a revision. Each has its own connection.
    pub async fn open(endpoint: String, (watchers, from): (usize, i64)) -> Result<Self, String> {
        let (last_revision_sender, last_revision) = sync_channel(1);
        let (opened, is_open) = oneshot::channel();
        let thread = std::thread::spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
            let runtime = runtime.map_err(|error| error.to_string())?;
            runtime.block_on(async {
                let mut streams = Vec::new();
                for _ in 0..watchers {
                    let events = client::watch_all(client::channel(&endpoint)?, from).await;
                    streams.push(events.map_err(|status| format!("watching: {status}"))?);
                }
                // The receiver is gone if the measurement has failed.
                opened.send(()).ok();
                read_all(streams, from, &last_revision).await
            })
        });
        if is_open.await.is_ok() {
            return Ok(Self { last_revision_sender, thread });
        }
        join_thread(thread)?;
        Err("the watchers have stopped".to_owned())
    }

    /// Resumes reading. Returns when each watcher has received every revision up to this one.
    ///
    /// # Errors
    /// A watcher misses a revision, or receives one twice or out of order.
    pub fn resume(self, revision: i64) -> Result<(), String> {
        self.last_revision_sender.send(revision).map_err(|error| error.to_string())?;
        join_thread(self.thread)
    }
}

fn join_thread(thread: JoinHandle<Result<(), String>>) -> Result<(), String> {
    thread.join().unwrap_or_else(|_panic| Err("the thread of the watchers has panicked".to_owned()))
}

async fn read_all(
    streams: Vec<tonic::Streaming<pb::WatchResponse>>,
    from: i64,
    last_revision: &Receiver<i64>,
) -> Result<(), String> {
    // This blocks the thread on purpose. Meanwhile nothing reads from its connections.
    let Ok(to) = last_revision.recv() else {
        return Ok(());
    };
    let mut tasks = JoinSet::new();
    for stream in streams {
        tasks.spawn(read(stream, from, to));
    }
    while let Some(result) = tasks.join_next().await {
        result.map_err(|error| error.to_string())??;
    }
    Ok(())
}

/// Reads the events of revisions `from` to `to`, and checks their order. Each revision has exactly one event in this
/// benchmark.
async fn read(mut stream: tonic::Streaming<pb::WatchResponse>, from: i64, to: i64) -> Result<(), String> {
    let mut next = from;
    while next <= to {
        let message = stream.message().await.map_err(|status: Status| status.to_string())?;
        let message = message.ok_or("a watch has ended")?;
        for event in message.events {
            let event = event.decode().map_err(|error| error.to_string())?;
            let pair =
                event.kv.ok_or("an event without a key")?.decode().map_err(|error| error.to_string())?;
            let revision = pair.mod_revision;
            if revision != next {
                return Err(format!("a watcher received revision {revision} instead of {next}"));
            }
            next += 1;
        }
    }
    Ok(())
}
