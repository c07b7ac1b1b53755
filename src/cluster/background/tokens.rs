//! Expires unused simple tokens, and reloads the JWT keys when their files change.

use std::time::{Duration, Instant};

use tokio::task::spawn_blocking;
use tokio::time::{MissedTickBehavior, interval};

use crate::state::auth::{Sessions, Tokens};

/// How often the JWT key files are checked for changes.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How often unused simple tokens are expired.
const SWEEP_INTERVAL: Duration = Duration::from_secs(60);

/// Expires simple tokens or reloads JWT keys, depending on the token type. Runs until the future is dropped.
pub async fn run(sessions: Sessions, tokens: Tokens) {
    let mut ticks = interval(if matches!(tokens, Tokens::Jwt(_)) { CHECK_INTERVAL } else { SWEEP_INTERVAL });
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut last_logged = String::new();
    loop {
        ticks.tick().await;
        let jwt = match &tokens {
            Tokens::Simple { ttl } => {
                sessions.end_unused(*ttl, Instant::now());
                continue;
            }
            Tokens::Jwt(jwt) => jwt.clone(),
        };
        // Other members may still use simple tokens. This member applies their logins but accepts only JWTs, so it
        // discards the resulting sessions.
        sessions.end_all();
        // Reload on a blocking thread, because the key files may be on a slow disk.
        match spawn_blocking(move || jwt.reload()).await {
            Ok(Ok(false)) => {}
            Ok(Ok(true)) => {
                last_logged.clear();
                tracing::info!("reloaded the token keys; the old ones stay valid until their tokens expire");
            }
            Ok(Err(error)) if error.to_string() != last_logged => {
                last_logged = error.to_string();
                tracing::error!(%error, "changed token keys cannot be used; the old ones stay in use");
            }
            Ok(Err(_already_logged)) => {}
            Err(error) => tracing::error!(%error, "cannot check the token keys"),
        }
    }
}
