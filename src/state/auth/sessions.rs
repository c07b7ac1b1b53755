//! The sessions behind simple tokens. Every member learns of a login through the raft log, and expires sessions that
//! are not used. A member on which a session is used periodically *announces* it to the others by proposing the login
//! again.
//!
//! Sessions are not stored. After a restart, a member learns of a session when it is next announced.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::base::capacity::shrink_if_sparse;

/// The sessions of all simple tokens, keyed by token. Cheap to clone; all clones share one state.
#[derive(Clone, Default)]
pub struct Sessions(Arc<Mutex<HashMap<String, Session>>>);

struct Session {
    user: String,
    last_used: Instant,
    /// When the session was last announced to the other members, which keeps it from expiring there.
    last_announced: Instant,
}

impl Sessions {
    /// Starts a session, or extends one that is in use on another member.
    pub fn begin(&self, token: String, user: String) {
        let now = Instant::now();
        self.0.lock().insert(token, Session { user, last_used: now, last_announced: now });
    }

    /// Looks up an unexpired session and marks it as used. Returns its user, and whether the caller must propose the
    /// login again to keep the session alive on the other members. That is due every `ttl / 2`.
    pub fn find(&self, token: &str, ttl: Duration, now: Instant) -> Option<(String, bool)> {
        let mut sessions = self.0.lock();
        let session =
            sessions.get_mut(token).filter(|session| now.duration_since(session.last_used) < ttl)?;
        session.last_used = now;
        let must_announce = now.duration_since(session.last_announced) > ttl / 2;
        if must_announce {
            session.last_announced = now;
        }
        Some((session.user.clone(), must_announce))
    }

    /// Removes sessions that have been unused for `ttl`.
    pub fn end_unused(&self, ttl: Duration, now: Instant) {
        let sessions = &mut *self.0.lock();
        sessions.retain(|_, session| now.duration_since(session.last_used) < ttl);
        shrink_if_sparse(sessions);
    }

    pub fn end_all_of(&self, user: &str) {
        self.0.lock().retain(|_, session| session.user != user);
    }

    pub fn end_all(&self) {
        self.0.lock().clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_used_session_stays_alive_and_is_announced_regularly() {
        let (sessions, ttl) = (Sessions::default(), Duration::from_secs(300));
        let begin = Instant::now();
        let at = |seconds| sessions.find("t", ttl, begin + Duration::from_secs(seconds));
        assert_eq!(at(0), None);
        sessions.begin("t".to_owned(), "a".to_owned());
        let found = |must_announce| Some(("a".to_owned(), must_announce));
        assert_eq!(
            [at(1), at(100), at(200), at(201), at(450)],
            [found(false), found(false), found(true), found(false), found(true)]
        );
        assert_eq!(at(800), None);
        sessions.end_unused(ttl, begin + Duration::from_secs(800));
        assert!(sessions.0.lock().is_empty());
    }
}
