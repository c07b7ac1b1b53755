//! Hashes and verifies passwords with bcrypt, which is deliberately slow, on dedicated threads with bounded queues.
//! Logins normally run at the same priority as other requests. During a flood of logins, the excess runs at low
//! priority, so that it mostly delays other logins.

use std::sync::mpsc::{Receiver, SyncSender, TrySendError, sync_channel};
use std::sync::{Arc, OnceLock};
use std::thread;

use parking_lot::Mutex;
use tokio::sync::{Semaphore, oneshot};

use crate::base::yielding;

/// The maximum number of unfinished password jobs.
const MAX_QUEUED: usize = 256;
/// Once this many password jobs are unfinished, further ones run on the low-priority threads.
const FLOOD_THRESHOLD: usize = 32;

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PasswordError {
    #[error("too many password checks are queued")]
    QueueFull,
    #[error("bcrypt: password length exceeds 72 bytes")]
    TooLong,
    #[error("bcrypt: the password cannot be hashed")]
    Failed,
}

type Job = Box<dyn FnOnce() + Send>;

/// A handle to the threads that hash and verify passwords. Cheap to clone.
#[derive(Clone)]
pub struct Passwords {
    cost: u32,
    queues: Arc<Queues>,
}

/// The job queues for normal and low priority. Each queue and its threads are created on first use.
struct Queues {
    normal: OnceLock<SyncSender<Job>>,
    flood: OnceLock<SyncSender<Job>>,
    /// Counts the unfinished jobs through its reference count: each job holds a clone.
    unfinished: Arc<()>,
    /// Each unfinished job holds a permit, so callers wait while `MAX_QUEUED` jobs are unfinished.
    permits: Arc<Semaphore>,
}

impl Queues {
    fn next(&self) -> &SyncSender<Job> {
        if Arc::strong_count(&self.unfinished) <= FLOOD_THRESHOLD {
            self.normal.get_or_init(|| start_threads(|| ()))
        } else {
            self.flood.get_or_init(|| start_threads(yielding::lower_priority))
        }
    }
}

impl Passwords {
    pub fn new(cost: u32) -> Self {
        let (normal, flood, unfinished) = Default::default();
        let permits = Arc::new(Semaphore::new(MAX_QUEUED));
        Self { cost, queues: Arc::new(Queues { normal, flood, unfinished, permits }) }
    }

    async fn run<T: Send + 'static>(
        &self,
        job: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, PasswordError> {
        let permit = self.queues.permits.clone().acquire_owned().await;
        let (reply, receiver) = oneshot::channel();
        let (queue, unfinished) = (self.queues.next(), self.queues.unfinished.clone());
        let job: Job = Box::new(move || {
            // Skip the password job if the client has disconnected.
            let result = (!reply.is_closed()).then(job);
            drop((unfinished, permit));
            drop(result.map(|result| reply.send(result)));
        });
        queue.try_send(job).map_err(|error| match error {
            TrySendError::Full(_) => PasswordError::QueueFull,
            TrySendError::Disconnected(_) => PasswordError::Failed,
        })?;
        receiver.await.map_err(|_gone| PasswordError::Failed)
    }

    /// # Errors
    /// See `PasswordError`.
    pub async fn hash(&self, password: String) -> Result<String, PasswordError> {
        let cost = self.cost;
        if password.len() > 72 {
            return Err(PasswordError::TooLong);
        }
        let hashed = self.run(move || bcrypt::hash(password, cost)).await?;
        hashed.map_err(|error| {
            tracing::error!(%error, "cannot hash a password");
            PasswordError::Failed
        })
    }

    /// Checks a password against its hash. An empty password is never correct: a user gets one by mistake, from an unset
    /// variable or in place of the option `no_password`, and anyone could then log in as that user.
    ///
    /// # Errors
    /// `QueueFull`.
    pub async fn is_correct(&self, password: String, hashed: Vec<u8>) -> Result<bool, PasswordError> {
        // bcrypt ends a password with a NUL byte and repeats it, so a run of NUL bytes equals the empty password.
        if password.is_empty() || password.starts_with('\0') {
            return Ok(false);
        }
        let check = move || {
            let hashed = std::str::from_utf8(&hashed).ok()?;
            bcrypt::verify(password, hashed).ok()
        };
        Ok(self.run(check).await? == Some(true))
    }
}

/// Starts one worker thread per four cores, but at least one, and returns their queue. Each thread first calls
/// `set_priority`.
fn start_threads(set_priority: fn()) -> SyncSender<Job> {
    let (queue, jobs) = sync_channel(MAX_QUEUED);
    let jobs = Arc::new(Mutex::new(jobs));
    let cores = thread::available_parallelism().map_or(1, usize::from);
    for _ in 0..(cores / 4).max(1) {
        let jobs = jobs.clone();
        let started = thread::Builder::new().name("passwords".to_owned()).spawn(move || {
            set_priority();
            work(&jobs);
        });
        if let Err(error) = started {
            tracing::error!(%error, "cannot start a password hashing thread");
        }
    }
    queue
}

fn work(jobs: &Mutex<Receiver<Job>>) {
    loop {
        // Receive in a separate statement, so that the queue's lock is released before the job runs.
        let next = jobs.lock().recv();
        match next {
            Ok(job) => job(),
            Err(_closed) => return,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[cfg(not(portable))]
    #[tokio::test]
    async fn only_a_flood_runs_at_low_priority() {
        let niceness = || rustix::process::getpriority_process(None).expect("priority is readable");
        let (passwords, gate) = (Passwords::new(4), Arc::new(OnceLock::new()));
        let wait = |gate: Arc<OnceLock<()>>| {
            passwords.run(move || {
                gate.wait();
                niceness()
            })
        };
        let mut flood: Vec<_> = (0..=FLOOD_THRESHOLD).map(|_| Box::pin(wait(gate.clone()))).collect();
        assert!(flood.iter_mut().all(|job| futures_util::FutureExt::now_or_never(job).is_none()));
        gate.get_or_init(|| ());
        let found = futures_util::future::try_join_all(flood).await.expect("the queues have room");
        assert_eq!(found[..FLOOD_THRESHOLD], [niceness(); FLOOD_THRESHOLD]);
        assert_eq!(found[FLOOD_THRESHOLD], niceness().max(5));
        assert_eq!(passwords.run(niceness).await, Ok(niceness()));
    }

    #[tokio::test]
    async fn password_hashes_are_compatible_with_etcd() {
        let passwords = Passwords::new(4);
        let hashed = passwords.hash("secret".to_owned()).await.expect("hashed");
        assert!(hashed.starts_with("$2b$04$"), "{hashed}");
        // golang.org/x/crypto/bcrypt writes the prefix `$2a$`, so the password hashes in etcd's files have it.
        let go_hash = hashed.replacen("$2b$", "$2a$", 1);
        for (password, hashed, is_correct) in [
            ("secret", &hashed, true),
            ("secret", &go_hash, true),
            ("other", &hashed, false),
            ("", &hashed, false),
            ("secret", &"größe".to_owned(), false),
        ] {
            let found = passwords.is_correct(password.to_owned(), hashed.clone().into_bytes()).await;
            assert_eq!(found, Ok(is_correct), "{password} {hashed}");
        }
        assert_eq!(passwords.hash("a".repeat(73)).await, Err(PasswordError::TooLong));
    }
}
