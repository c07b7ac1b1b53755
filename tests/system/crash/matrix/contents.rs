//! Writes and reads the keys, leases and users of a cluster, and tracks the states that a read may return.

use std::collections::BTreeMap;

use bytes::Bytes;
use decklog::internal::wire::etcdserverpb as pb;
use decklog::internal::wire::etcdserverpb::auth_client::AuthClient;
use decklog::internal::wire::etcdserverpb::kv_client::KvClient;
use decklog::internal::wire::etcdserverpb::lease_client::LeaseClient;
use tonic::transport::Channel;
use tonic::{Request, Status};

const ROOT: &str = "root";
const PASSWORD: &str = "secret";
const TTL: i64 = 1_000_000;

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Item {
    Key(String),
    Lease(i64),
    User(String),
    Authentication,
}

/// The items of a cluster with their values. Items other than keys have empty values.
pub type Contents = BTreeMap<Item, Bytes>;
/// An item and its new value, or `None` to remove the item.
pub type Write = (Item, Option<Bytes>);

/// A put of about `bytes`. Its value repeats the text.
pub fn put(key: &str, text: &str, bytes: usize) -> Write {
    (Item::Key(key.to_owned()), Some(text.repeat(bytes.div_ceil(text.len())).into()))
}

/// Returns the writes of round `number`, which add items and change those of round `earlier`. All members must have
/// restarted since `earlier`, so that none of its retried requests can arrive late.
pub fn round(number: i64, earlier: Option<i64>) -> Vec<Write> {
    let text = format!("<round {number}>");
    let mut writes = vec![
        put(&format!("changed {number}"), &text, 6000),
        put(&format!("deleted {number}"), &text, 100),
        // Each fourth value is too large for a block.
        put(&format!("large {number}"), &text, if number % 4 == 0 { 34_000 } else { 10_000 }),
        (Item::Lease(number), Some(Bytes::new())),
        (Item::User(format!("user {number}")), Some(Bytes::new())),
    ];
    if let Some(earlier) = earlier {
        writes.extend([
            put(&format!("changed {earlier}"), &text, 200),
            (Item::Key(format!("deleted {earlier}")), None),
            (Item::Lease(earlier), None),
            (Item::User(format!("user {earlier}")), None),
        ]);
    }
    writes
}

/// The states that each item may have. An unacknowledged write leaves more than one.
#[derive(Clone, Default)]
pub struct Expected(BTreeMap<Item, Vec<Option<Bytes>>>);

impl Expected {
    pub fn acknowledge(&mut self, (item, value): Write) {
        self.0.insert(item, vec![value]);
    }

    pub fn allow(&mut self, (item, value): Write) {
        self.0.entry(item).or_insert(vec![None]).push(value);
    }

    /// The items that are wrong, missing or unknown.
    pub fn differences(&self, found: &Contents) -> Vec<Item> {
        let wrong = self.0.iter().filter(|(item, states)| !states.contains(&found.get(*item).cloned()));
        let unknown = found.keys().filter(|item| !self.0.contains_key(*item));
        wrong.map(|(item, _)| item).chain(unknown).cloned().collect()
    }

    pub fn check(&self, found: &Contents) {
        assert_eq!(self.differences(found), [], "a member gave a wrong answer");
    }
}

/// Sends a write. Retries are safe, because an error that shows that the write was already applied counts as success.
pub async fn send(channel: Channel, write: Write) -> Result<(), Status> {
    let (mut keys, mut leases) = (KvClient::new(channel.clone()), LeaseClient::new(channel.clone()));
    let mut users = AuthClient::new(channel);
    let sent = match write {
        (Item::Key(key), Some(value)) => {
            keys.put(pb::PutRequest { key: key.into(), value, ..Default::default() }).await.map(drop)
        }
        (Item::Key(key), None) => keys
            .delete_range(pb::DeleteRangeRequest { key: key.into(), ..Default::default() })
            .await
            .map(drop),
        (Item::Lease(id), Some(_)) => {
            leases.lease_grant(pb::LeaseGrantRequest { id, ttl: TTL }).await.map(drop)
        }
        (Item::Lease(id), None) => leases.lease_revoke(pb::LeaseRevokeRequest { id }).await.map(drop),
        (Item::User(name), Some(_)) => {
            let request = pb::AuthUserAddRequest { name, password: PASSWORD.into(), ..Default::default() };
            users.user_add(request).await.map(drop)
        }
        (Item::User(name), None) => users.user_delete(pb::AuthUserDeleteRequest { name }).await.map(drop),
        (Item::Authentication, _) => {
            users
                .user_grant_role(pb::AuthUserGrantRoleRequest { user: ROOT.into(), role: ROOT.into() })
                .await?;
            users.auth_enable(pb::AuthEnableRequest {}).await.map(drop)
        }
    };
    let is_done = |status: &Status| {
        let ends = ["already exists", "lease not found", "user name not found", "user name is empty"];
        ends.iter().any(|end| status.message().ends_with(end))
    };
    sent.or_else(|status| if is_done(&status) { Ok(()) } else { Err(status) })
}

/// Reads everything, as root if authentication is on. The first read is linearizable.
pub async fn read(channel: Channel) -> Result<Contents, Status> {
    let (mut keys, mut users) = (KvClient::new(channel.clone()), AuthClient::new(channel.clone()));
    let all = pb::RangeRequest { key: "\0".into(), range_end: "\0".into(), ..Default::default() };
    let (mut found, mut token) = (Contents::new(), None);
    let pairs = match keys.range(all.clone()).await {
        Err(status) if status.message().ends_with("user name is empty") => {
            let login = pb::AuthenticateRequest { name: ROOT.into(), password: PASSWORD.into() };
            token = Some(users.authenticate(login).await?.into_inner().token);
            found.insert(Item::Authentication, Bytes::new());
            keys.range(with_token(all, token.as_deref())).await?
        }
        result => result?,
    };
    for pair in pairs.into_inner().kvs.iter().map(|pair| pair.decode().expect("the pair is valid")) {
        found.insert(Item::Key(String::from_utf8_lossy(&pair.key).into_owned()), pair.value);
    }
    let leases = LeaseClient::new(channel)
        .lease_leases(with_token(pb::LeaseLeasesRequest {}, token.as_deref()))
        .await?;
    found.extend(leases.into_inner().leases.iter().map(|lease| (Item::Lease(lease.id), Bytes::new())));
    let names = users.user_list(with_token(pb::AuthUserListRequest {}, token.as_deref())).await?;
    found.extend(names.into_inner().users.into_iter().map(|name| (Item::User(name), Bytes::new())));
    Ok(found)
}

fn with_token<T>(message: T, token: Option<&str>) -> Request<T> {
    let mut request = Request::new(message);
    if let Some(token) = token {
        request.metadata_mut().insert("token", token.parse().expect("a token is text"));
    }
    request
}
