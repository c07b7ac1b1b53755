//! Simulated users who log in and write with simple tokens at any member, and an administrator who invalidates their
//! sessions. The production `auth` code checks tokens and permissions and creates the announcements (log entries that
//! extend a session on all members), in the same steps as `rpc::Guard`. The checks are:
//!
//! - A token can never write if its user's password was changed before the login reached the raft log.
//! - A token can never write after the entry that invalidated it, regardless of which member accepted the token.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use rand::RngExt;
use rand::seq::SliceRandom;

use super::Simulation;
use super::clients::put;
use crate::state::auth::{Identity, ROOT, SessionUse};
use crate::state::command::{AuthChange, AuthError, Command, Kind, Rejection};
use crate::wire::etcdserverpb as pb;
use crate::wire::log::auth_change::Kind as Change;

const USERS: [&str; 2] = ["a", "b"];
/// The key that users write. The value is the writer's token, so that the checks can tell which token wrote.
const KEY: &str = "token";
/// The token TTL. Sessions expire by the real clock, so the TTL is long enough that none expires during a run.
const TTL: Duration = Duration::from_secs(1 << 24);
/// The acceptable rejections of auth-related commands. A command can be overtaken in the raft log by other auth
/// changes, and the changes that it depends on can be lost.
const REJECTIONS: &[Rejection] = &[
    Rejection::Auth(AuthError::OldRevision),
    Rejection::Auth(AuthError::NotEnabled),
    Rejection::Auth(AuthError::UserAlreadyExist),
    Rejection::Auth(AuthError::UserNotFound),
    Rejection::Auth(AuthError::PermissionDenied),
    Rejection::Auth(AuthError::RootUserNotExist),
    Rejection::Auth(AuthError::RootRoleNotExist),
];

#[derive(Clone, Copy, PartialEq)]
enum Session {
    /// The password was checked, but the login has not been committed.
    Proposed,
    Open,
    Invalidated,
}

struct Token {
    user: &'static str,
    session: Session,
    /// The password hash against which the login was checked.
    password: String,
}

/// The expected tokens and users after all committed entries. A token's text is its index in `tokens`.
#[derive(Default)]
pub(super) struct TokenClients {
    tokens: Vec<Token>,
    /// The indexes of the tokens whose login was committed, in commit order.
    issued: Vec<usize>,
    passwords: BTreeMap<String, String>,
    is_enabled: bool,
}

/// Wraps `kind` in a command from the root user with the highest auth revision, so that no auth change can cause its
/// rejection.
pub(super) fn as_root(kind: Kind) -> Command {
    Identity { user: ROOT.to_owned(), revision: u64::MAX }.command(kind)
}

/// Returns the auth changes that add a user with the root role.
fn add_user(name: &str, hashed_password: String) -> Vec<Change> {
    let add = pb::AuthUserAddRequest { name: name.to_owned(), hashed_password, ..Default::default() };
    let grant = pb::AuthUserGrantRoleRequest { user: name.to_owned(), role: ROOT.to_owned() };
    vec![Change::UserAdd(add), Change::GrantRole(grant)]
}

impl Simulation {
    pub(super) fn act_as_user(&mut self) {
        let (index, user) = (self.random_machine(), USERS[self.random.random_range(0..USERS.len())]);
        let has_user = self.tokens.is_enabled && self.tokens.passwords.contains_key(user);
        let commands = match self.random.random_range(0..12) {
            2..=4 if has_user => self.log_in(index, user),
            5.. if has_user => self.write_with_token(index),
            _ => self.administer(user),
        };
        commands.iter().for_each(|command| self.propose_command(index, command, REJECTIONS));
        self.run_machine(index);
    }

    fn administer(&mut self, user: &str) -> Vec<Command> {
        let (name, hashed_password) = (user.to_owned(), self.now.to_string());
        let changes = match self.random.random_range(0..10) {
            _ if !self.tokens.is_enabled => {
                [add_user(ROOT, hashed_password), vec![Change::Enable(pb::AuthEnableRequest {})]].concat()
            }
            _ if !self.tokens.passwords.contains_key(user) => add_user(user, hashed_password),
            0 => vec![Change::Disable(pb::AuthDisableRequest {})],
            1 | 2 => vec![Change::UserDelete(pb::AuthUserDeleteRequest { name })],
            _ => {
                let change =
                    pb::AuthUserChangePasswordRequest { name, hashed_password, ..Default::default() };
                vec![Change::ChangePassword(change)]
            }
        };
        changes.into_iter().map(|change| as_root(Kind::Auth(AuthChange { kind: Some(change) }))).collect()
    }

    /// Returns a login command based on the password that machine `index` currently knows. If that member lags, this
    /// simulates a slow password check that races with a password change.
    fn log_in(&mut self, index: usize, user: &'static str) -> Vec<Command> {
        let users = self.running_process(index).map(|process| process.auth.now());
        let Some(users) = users.filter(|users| users.is_enabled()) else { return Vec::new() };
        let Some(known) = users.user(user) else { return Vec::new() };
        let token = self.tokens.tokens.len().to_string();
        let password = String::from_utf8_lossy(&known.password).into_owned();
        self.tokens.tokens.push(Token { user, session: Session::Proposed, password });
        vec![Identity { user: user.to_owned(), revision: users.revision() }.login(token)]
    }

    /// Returns the commands for a write with a token that machine `index` accepts. Prefers invalidated tokens, which a
    /// lagging member may still accept.
    fn write_with_token(&mut self, index: usize) -> Vec<Command> {
        let mut issued = self.tokens.issued.clone();
        issued.shuffle(&mut self.random);
        issued.sort_by_key(|number| self.tokens.tokens[*number].session != Session::Invalidated);
        // In half of the cases, use the session late in its TTL, so that the member must announce it to its peers.
        let now = Instant::now() + if self.random.random() { TTL * 3 / 4 } else { Duration::ZERO };
        let Some(process) = self.running_process(index) else { return Vec::new() };
        let accept = |number: usize| Some((number, process.auth.use_session(&number.to_string(), TTL, now)?));
        let Some((number, SessionUse { identity, announcement })) = issued.into_iter().find_map(accept)
        else {
            return Vec::new();
        };
        if self.tokens.tokens[number].session == Session::Invalidated {
            self.coverage.count("ended token passed");
        }
        let write = identity.command(Kind::Put(put(KEY.to_owned(), number.to_string(), 0)));
        announcement.into_iter().chain([write]).collect()
    }

    /// Tracks auth changes, and checks that only valid tokens write. Called when the first member has successfully
    /// applied `command`.
    pub(super) fn check_tokens(&mut self, command: &Command) {
        match &command.kind {
            Some(Kind::Auth(AuthChange { kind: Some(change) })) => self.track_auth_change(change),
            Some(Kind::Put(put)) if put.key == KEY && self.tokens.is_enabled => {
                self.coverage.count("token write");
                let number: usize = String::from_utf8_lossy(&put.value).parse().expect("a token is a number");
                let is_open = self.tokens.tokens[number].session == Session::Open;
                assert!(is_open, "seed {}: token {number} writes after its end", self.seed);
            }
            _ => {}
        }
    }

    fn track_auth_change(&mut self, change: &Change) {
        let clients = &mut self.tokens;
        match change {
            Change::Enable(_) => clients.is_enabled = true,
            Change::Disable(_) => {
                clients.is_enabled = false;
                USERS.into_iter().for_each(|user| self.invalidate_sessions(user));
            }
            Change::UserAdd(pb::AuthUserAddRequest { name, hashed_password, .. })
            | Change::ChangePassword(pb::AuthUserChangePasswordRequest { name, hashed_password, .. }) => {
                clients.passwords.insert(name.clone(), hashed_password.clone());
                self.invalidate_sessions(name);
            }
            Change::UserDelete(request) => {
                clients.passwords.remove(&request.name);
                self.invalidate_sessions(&request.name);
            }
            Change::Login(login) => {
                let number: usize = login.token.parse().expect("a token is a number");
                let token = &mut clients.tokens[number];
                if token.session == Session::Proposed {
                    self.coverage.count("login");
                    let is_current = clients.passwords.get(token.user) == Some(&token.password);
                    token.session = if is_current { Session::Open } else { Session::Invalidated };
                    clients.issued.push(number);
                }
            }
            _ => {}
        }
    }

    fn invalidate_sessions(&mut self, user: &str) {
        let tokens = self.tokens.tokens.iter_mut();
        for token in tokens.filter(|token| token.user == user && token.session == Session::Open) {
            self.coverage.count("token ended");
            token.session = Session::Invalidated;
        }
    }
}
