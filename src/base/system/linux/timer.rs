//! A `timerfd` timer, which wakes its thread only once. Tokio's timer wheel needs two wake-ups for a delay above 64 ms.

use std::io;
use std::os::fd::OwnedFd;
use std::time::Duration;

use rustix::time::{
    Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, Timespec, timerfd_create, timerfd_settime,
};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

/// The shortest delay, equal to the resolution of tokio's timers. A delay of zero would disarm the timer.
const MIN_DELAY: Duration = Duration::from_millis(1);

pub struct SystemTimer(AsyncFd<OwnedFd>);

impl SystemTimer {
    /// Creates a timer. Returns `None` if the system refuses, for example because of a seccomp filter.
    #[expect(
        deprecated,
        reason = "its unsafe replacement requires a stable descriptor, which `OwnedFd` guarantees"
    )]
    pub fn new() -> Option<Self> {
        let timer =
            timerfd_create(TimerfdClockId::Monotonic, TimerfdFlags::CLOEXEC | TimerfdFlags::NONBLOCK).ok()?;
        AsyncFd::with_interest(timer, Interest::READABLE).ok().map(Self)
    }

    pub fn set(&self, delay: Duration) -> io::Result<()> {
        let it_value = Timespec::try_from(delay.max(MIN_DELAY)).map_err(io::Error::other)?;
        timerfd_settime(
            &self.0,
            TimerfdTimerFlags::empty(),
            &Itimerspec { it_interval: Timespec::default(), it_value },
        )?;
        Ok(())
    }

    /// Waits until the timer expires. May also return early, because of an expiry from before the last `set`.
    pub async fn expired(&self) -> io::Result<()> {
        // `set` resets the timerfd's expiry count, so there is no need to read the descriptor.
        self.0.readable().await?.clear_ready();
        Ok(())
    }
}
