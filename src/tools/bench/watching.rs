//! The watch workloads: their watchers, and the puts that generate the events.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio_stream::StreamExt;
use tonic::Status;

use super::Case;
use super::cases::{self, RequestGenerator};
use super::client::{Client, ResponseMessages};
use super::connections::TargetServers;
use super::drive::LoadRun;
use super::report::Tally;

/// With `--read-rate`, the number of responses that a stream reads between two pauses.
const RESPONSES_PER_PAUSE: u32 = 50;
/// The HTTP/2 stream window with `--read-rate`. The default window is so large that the server would not notice that
/// the watcher is slow.
const SLOW_WINDOW_BYTES: u32 = 1 << 20;

/// Options that let the watchers of watch-fanout and watch-keys fall behind.
#[derive(Clone, Copy, clap::Args)]
pub(super) struct WatcherLag {
    /// Number of puts by which writers may run ahead of watchers.
    #[arg(long, default_value_t = 0)]
    ahead: u32,
    /// Maximum responses read per second on each watch stream. etcd's Go client is much slower than this tool.
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..))]
    read_rate: Option<u32>,
}

/// Opens the streams and starts the puts for watch-fanout and watch-keys.
///
/// A put starts only when all watchers have received the events of an earlier put, so every server delivers the same
/// number of events per put. The writers run at most `--ahead` or `--writers` puts ahead of the watchers, whichever is
/// larger.
///
/// # Errors
/// When the server cannot be reached, or a watch cannot be created.
pub(super) async fn spawn(
    shared: &Arc<LoadRun>,
    servers: TargetServers,
    WatcherLag { ahead, read_rate }: WatcherLag,
    tasks: &mut JoinSet<Tally>,
) -> Result<(), Box<dyn std::error::Error>> {
    let options = &shared.options;
    let watchers = options.clients.max(1);
    let is_fan_out = options.case == Case::WatchFanout;
    let events_per_put = u32::try_from(if is_fan_out { watchers } else { 1 })?;
    let writers = options.writers.max(1);
    let window = Arc::new(Semaphore::new(
        writers.max(ahead as usize).saturating_mul(events_per_put as usize).min(Semaphore::MAX_PERMITS),
    ));
    let streams = options.streams.unwrap_or(watchers).clamp(1, watchers);
    let mut watched = servers.clone();
    if read_rate.is_some() {
        watched.channel.stream_window_bytes = SLOW_WINDOW_BYTES;
    }
    for (number, client) in
        watched.connect_shared(options.connections, streams).await?.into_iter().enumerate()
    {
        let requests = RequestGenerator::new(options, 0);
        let keys = (number..watchers).step_by(streams).map(|key| if is_fan_out { 0 } else { key as u64 });
        let events = watch(client, keys.map(|key| requests.watch(key)).collect()).await?;
        tasks.spawn(count_events(shared.clone(), events, window.clone(), read_rate));
    }
    let shared = shared.clone();
    let write = async move {
        let (options, mut tally) = (&shared.options, Tally::default());
        let clients = servers.connect_shared(options.connections, writers).await;
        let clients =
            clients.inspect_err(|error| tally.record_error(&Status::unavailable(error.to_string())));
        let puts = (1..).zip(clients.unwrap_or_default()).map(|(number, client)| {
            let requests = RequestGenerator::new(options, number);
            put_watched(shared.clone(), (client, requests), (window.clone(), events_per_put))
        });
        puts.collect::<JoinSet<_>>().join_all().await.iter().for_each(|writer| tally.add(writer));
        tally
    };
    if ahead == 0 {
        tasks.spawn(write);
    } else {
        // Run the writers on their own thread. On the watchers' thread, each put would still wait until the events are
        // read.
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        tasks.spawn_blocking(move || runtime.block_on(write));
    }
    Ok(())
}

/// Opens a watch stream, sends the create requests, and waits until all watchers have been created.
async fn watch(mut client: Client, creates: Vec<Bytes>) -> Result<ResponseMessages, Status> {
    let watchers = creates.len();
    // The stream stays open after the last request.
    let messages = tokio_stream::iter(creates).chain(tokio_stream::pending());
    let mut events = client.stream(cases::WATCH, messages).await?;
    for _ in 0..watchers {
        events.message().await?.ok_or_else(|| Status::unknown("the watch ended immediately"))?;
    }
    Ok(events)
}

async fn count_events(
    shared: Arc<LoadRun>,
    mut events: ResponseMessages,
    window: Arc<Semaphore>,
    read_rate: Option<u32>,
) -> Tally {
    let (mut tally, mut responses) = (Tally::default(), 0);
    let stopped = shared.stopped();
    tokio::pin!(stopped);
    loop {
        let message = tokio::select! {
            biased;
            () = &mut stopped => return tally,
            message = events.message() => message,
        };
        match message {
            Ok(Some(message)) => {
                let count = events_in(&message);
                shared.count_events(&mut tally, count as u64);
                window.add_permits(count);
                responses = (responses + 1) % RESPONSES_PER_PAUSE;
                if let (Some(rate), 0) = (read_rate, responses) {
                    let pause = Duration::from_secs(RESPONSES_PER_PAUSE.into()) / rate;
                    if tokio::time::timeout(pause, &mut stopped).await.is_ok() {
                        return tally;
                    }
                }
            }
            Ok(None) => return tally,
            Err(status) => {
                tally.record_error(&status);
                return tally;
            }
        }
    }
}

async fn put_watched(
    shared: Arc<LoadRun>,
    (mut client, mut requests): (Client, RequestGenerator),
    (window, events_per_put): (Arc<Semaphore>, u32),
) -> Tally {
    let mut tally = Tally::default();
    let stopped = shared.stopped();
    tokio::pin!(stopped);
    loop {
        let permits = tokio::select! {
            biased;
            () = &mut stopped => return tally,
            permits = window.acquire_many(events_per_put) => permits,
        };
        // A put consumes one permit for each event that it causes. The watchers give back one permit for each event
        // that they receive.
        permits.expect("the semaphore is never closed").forget();
        let (path, message) = requests.next();
        let put = async { (shared.due().await, client.unary(path, message).await) };
        let (due, response) = tokio::select! {
            biased;
            put = put => put,
            () = &mut stopped => return tally,
        };
        match response {
            Ok(_) if shared.options.case == Case::WatchKeys => shared.count(&mut tally, due.elapsed()),
            Ok(_) => {}
            Err(status) => {
                tally.record_error(&status);
                window.add_permits(events_per_put as usize);
            }
        }
    }
}

/// Runs one watch-latency client, which watches its own key, and repeatedly writes the key and waits for the event.
pub async fn measure_event_latency(
    shared: Arc<LoadRun>,
    mut client: Client,
    (requests, key): (RequestGenerator, u64),
) -> Tally {
    let mut tally = Tally::default();
    let mut events = match watch(client.clone(), vec![requests.watch(key)]).await {
        Ok(events) => events,
        Err(status) => {
            tally.record_error(&status);
            return tally;
        }
    };
    while let Some(due) = shared.due_while_running().await {
        if let Err(status) = client.unary(cases::PUT, requests.put(key)).await {
            tally.record_error(&status);
            continue;
        }
        match events.message().await {
            Ok(Some(_)) => shared.count(&mut tally, due.elapsed()),
            Ok(None) => return tally,
            Err(status) => {
                tally.record_error(&status);
                return tally;
            }
        }
    }
    tally
}

/// Counts the events in an encoded `WatchResponse` without decoding them. Each event is a length-delimited field 11.
fn events_in(mut message: &[u8]) -> usize {
    let mut events = 0;
    while let Ok((tag, wire)) = prost::encoding::decode_key(&mut message) {
        events += usize::from(tag == 11);
        let context = prost::encoding::DecodeContext::default();
        if prost::encoding::skip_field(wire, tag, &mut message, context).is_err() {
            break;
        }
    }
    events
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use prost::Message;

    use super::*;
    use crate::wire::EncodedEvent;
    use crate::wire::etcdserverpb as pb;

    #[test]
    fn events_are_counted_without_decoding() {
        let events = vec![EncodedEvent::from_encoded(vec![8, 1].into()); 3];
        let response = pb::WatchResponse { watch_id: 7, events, ..Default::default() };
        assert_eq!(events_in(&response.encode_to_vec()), 3);
        assert_eq!(events_in(b"\xff\xff"), 0);
    }

    proptest! {
        #![proptest_config(crate::tests::seeds::properties(256))]

        #[test]
        fn the_event_count_matches_the_decoded_response(
            bytes in proptest::collection::vec(prop_oneof![Just(0x5a_u8), 0u8..4, any::<u8>()], 0..60),
        ) {
            let counted = events_in(&bytes);
            prop_assert!(counted <= bytes.len());
            if let Ok(response) = pb::WatchResponse::decode(bytes.as_slice()) {
                prop_assert_eq!(counted, response.events.len());
            }
        }
    }
}
