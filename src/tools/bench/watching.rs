//! The cases with watchers, and the puts for them.

use std::sync::Arc;

use bytes::Bytes;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio_stream::StreamExt;
use tonic::Status;

use super::Case;
use super::cases::{self, RequestGenerator};
use super::connections::{self, Client};
use super::drive::LoadRun;
use super::report::Tally;

/// Opens the streams and starts the puts for watch-fanout and watch-keys.
///
/// A put starts when all watchers have the events of an earlier put. So every server delivers the same number of
/// events for each put. No server can get ahead of its own watchers, or of what this tool can read.
///
/// # Errors
/// When the server cannot be reached, or a watch cannot be created.
pub async fn spawn(
    shared: &Arc<LoadRun>,
    tasks: &mut JoinSet<Tally>,
) -> Result<(), Box<dyn std::error::Error>> {
    let options = &shared.options;
    let watchers = options.clients.max(1);
    let is_fan_out = options.case == Case::WatchFanout;
    let events_per_put = u32::try_from(if is_fan_out { watchers } else { 1 })?;
    let writers = options.writers.max(1);
    let window = Arc::new(Semaphore::new(writers * events_per_put as usize));
    let streams = options.streams.unwrap_or(watchers).clamp(1, watchers);
    for (number, client) in connections::clients(options, streams).await?.into_iter().enumerate() {
        let requests = RequestGenerator::new(options, 0);
        let keys = (number..watchers).step_by(streams).map(|key| if is_fan_out { 0 } else { key as u64 });
        let events = watch(client, keys.map(|key| requests.watch(key)).collect()).await?;
        tasks.spawn(count_events(shared.clone(), events, window.clone()));
    }
    for (number, client) in (1..).zip(connections::clients(options, writers).await?) {
        let requests = RequestGenerator::new(options, number);
        tasks.spawn(put_watched(shared.clone(), (client, requests), (window.clone(), events_per_put)));
    }
    Ok(())
}

/// Opens a stream of watchers, and waits until all of them are created.
async fn watch(mut client: Client, creates: Vec<Bytes>) -> Result<tonic::Streaming<Bytes>, Status> {
    let watchers = creates.len();
    // The stream stays open after the last request.
    let messages = tokio_stream::iter(creates).chain(tokio_stream::pending());
    let mut events = client.stream(cases::WATCH, messages).await?;
    for _ in 0..watchers {
        events.message().await?.ok_or_else(|| Status::unknown("the watch ended at once"))?;
    }
    Ok(events)
}

async fn count_events(
    shared: Arc<LoadRun>,
    mut events: tonic::Streaming<Bytes>,
    window: Arc<Semaphore>,
) -> Tally {
    let mut tally = Tally::default();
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
            }
            Ok(None) => return tally,
            Err(status) => {
                tally.failed(&status);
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
        // Each event returns a permit.
        permits.expect("the semaphore is never closed").forget();
        let (path, message) = requests.next();
        let due = shared.due().await;
        match client.unary(path, message).await {
            Ok(_) if shared.options.case == Case::WatchKeys => shared.count(&mut tally, due.elapsed()),
            Ok(_) => {}
            Err(status) => {
                tally.failed(&status);
                window.add_permits(events_per_put as usize);
            }
        }
    }
}

/// Watches a key of its own, puts it and waits for the event. One put at a time.
pub async fn time_events(
    shared: Arc<LoadRun>,
    mut client: Client,
    (requests, key): (RequestGenerator, u64),
) -> Tally {
    let mut tally = Tally::default();
    let mut events = match watch(client.clone(), vec![requests.watch(key)]).await {
        Ok(events) => events,
        Err(status) => {
            tally.failed(&status);
            return tally;
        }
    };
    while shared.is_running() {
        let due = shared.due().await;
        if let Err(status) = client.unary(cases::PUT, requests.put(key)).await {
            tally.failed(&status);
            continue;
        }
        match events.message().await {
            Ok(Some(_)) => shared.count(&mut tally, due.elapsed()),
            Ok(None) => return tally,
            Err(status) => {
                tally.failed(&status);
                return tally;
            }
        }
    }
    tally
}

/// Counts the events of an answer without decoding them. They are field 11, length-delimited.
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
