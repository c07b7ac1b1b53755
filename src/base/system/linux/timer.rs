//! A timer that wakes its thread once. Tokio's timer wheel needs two wake-ups for a delay above 64 ms.

use std::io;
use std::os::fd::OwnedFd;
use std::time::Duration;

use rustix::time::{
    Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, Timespec, timerfd_create, timerfd_settime,
};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

/// The resolution of tokio's timers. A delay of zero would disarm the timer.
const MIN_DELAY: Duration = Duration::from_millis(1);

pub struct SystemTimer(AsyncFd<OwnedFd>);

impl SystemTimer {
    /// Returns `None` if the system provides none, for example because of a seccomp filter.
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

    /// May also return for an expiry before the last `set`.
    pub async fn expired(&self) -> io::Result<()> {
        // `set` resets the expiry count, so it need not be read.
        self.0.readable().await?.clear_ready();
        Ok(())
    }
}
