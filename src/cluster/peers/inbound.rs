//! Receives raft's messages on a connection that another member has opened. They are read on the thread of consensus.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::{Instant, MissedTickBehavior, interval_at, timeout};
use tonic::Status;

use super::MAX_MESSAGE_BYTES;
use super::frames::{FrameReader, put_frame, write};
use super::service::{PeerIdentity, PeerService};
use crate::base::version::RELEASE;
use crate::net::SharedStream;
use crate::wire::peer as pb;

/// Time and size limits of the first message, in which a member says who it is.
const HELLO_TIMEOUT: Duration = Duration::from_secs(10);
const MAX_HELLO_BYTES: usize = 64 << 10;
/// How often the connection is checked. If data has arrived since the last check, the sender gets a sign of life. So
/// it does not give up while a long message is under way.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The connection ends after more than this many checks without data. A live member sends something each second.
const MAX_SILENT_CHECKS: u32 = 10;
/// After this long without a check, the reading thread must be blocked. Well below the time that the sender waits for
/// an echo.
const STALL_TIMEOUT: Duration = Duration::from_millis(1500);

impl PeerService {
    /// Receives the messages of a member, on a connection that has begun with `PREFACE`.
    ///
    /// # Errors
    /// I/O errors of the connection. `TimedOut` if nothing arrives any more, `InvalidData` if the first message is
    /// invalid.
    pub async fn receive_messages(&self, stream: SharedStream) -> io::Result<()> {
        let mut frames = FrameReader::new(MAX_HELLO_BYTES);
        let hello = timeout(HELLO_TIMEOUT, frames.next::<pb::Hello>(&stream)).await??;
        let Some(hello) = hello else { return Ok(()) };
        let caller = match self.identify(&hello).await {
            Ok(caller) => caller,
            Err(refused) => return refuse(&stream, refused).await,
        };
        self.peers.reconnect_now(caller.id);
        let is_known = self.members.now().contains(caller.id);
        let _guard =
            if is_known { None } else { self.peers.link_back(&self.consensus, caller.id, &hello.urls) };
        write(&stream, &pb::Heard { release: RELEASE, ..pb::Heard::default() }).await?;
        frames.set_max_bytes(MAX_MESSAGE_BYTES);
        let stream = stream.detach()?;
        // A second handle that no runtime watches. Otherwise this runtime would be woken for all data that arrives.
        let mut second_handle = stream.try_clone()?;
        let was_checked = Arc::new(AtomicBool::new(true));
        let (service, checked) = (self.clone(), was_checked.clone());
        // Dropped, and so aborted, when this call ends.
        let mut hearing = JoinSet::new();
        let receive_messages = async move {
            let stream = stream.attach()?;
            service.receive_batches(caller, &stream, frames, &checked).await
        };
        hearing.spawn_on(receive_messages, &self.consensus_runtime);
        let mut alive = Vec::new();
        put_frame(&pb::Heard::default(), &mut alive);
        loop {
            match timeout(STALL_TIMEOUT, hearing.join_next()).await {
                Ok(ended) => return ended.expect("a task was spawned")?,
                Err(_elapsed) if was_checked.swap(false, Ordering::Relaxed) => {}
                // The reading thread is blocked, perhaps by a stalled disk. The sender must not give up on this
                // member for that.
                Err(_elapsed) => second_handle.write_now(&alive)?,
            }
        }
    }

    async fn receive_batches(
        &self,
        caller: PeerIdentity,
        stream: &SharedStream,
        mut frames: FrameReader,
        was_checked: &AtomicBool,
    ) -> io::Result<()> {
        let mut checks = interval_at(Instant::now() + CHECK_INTERVAL, CHECK_INTERVAL);
        checks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut silent = 0;
        loop {
            let batch = tokio::select! {
                // Data first: if this process was suspended, the timer is due, too, but data may have arrived.
                biased;
                batch = frames.next::<pb::MessageBatch>(stream) => batch,
                _ = checks.tick() => {
                    was_checked.store(true, Ordering::Relaxed);
                    if frames.has_received() {
                        silent = 0;
                        write(stream, &pb::Heard::default()).await?;
                    } else {
                        silent += 1;
                    }
                    if silent > MAX_SILENT_CHECKS {
                        return Err(io::ErrorKind::TimedOut.into());
                    }
                    continue;
                }
            };
            let batch = match batch {
                Ok(Some(batch)) => batch,
                Ok(None) => return Ok(()),
                // The sender must learn the reason: it would send the same message again.
                Err(error) if error.kind() == io::ErrorKind::InvalidData => {
                    return refuse(stream, Status::out_of_range(error.to_string())).await;
                }
                Err(error) => return Err(error),
            };
            if let Err(refused) = self.admit(caller).await {
                return refuse(stream, refused).await;
            }
            if batch.sent_at != 0 {
                write(stream, &pb::Heard { sent_at: batch.sent_at, ..pb::Heard::default() }).await?;
            }
            self.peers.deliver(&self.consensus, caller.id, batch);
        }
    }
}

async fn refuse(stream: &SharedStream, status: Status) -> io::Result<()> {
    let refusal = pb::Refusal { code: status.code().into(), text: status.message().to_owned() };
    write(stream, &pb::Heard { refusal: Some(refusal), ..pb::Heard::default() }).await
}
