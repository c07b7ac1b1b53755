//! Asks each member for its status, at the client URLs that it advertises. The page never chooses an address.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;
use serde_json::{Value, json};
use tonic::Status;

use super::relay::{read, status_of};
use crate::net::client::{EtcdClient, Trusted};
use crate::wire::etcdserverpb::{Member, MemberListRequest};

/// The page waits this long for a member that does not answer.
const MEMBER_LIMIT: Duration = Duration::from_secs(2);

/// A client for each client URL of the last survey, so that connections and logins last.
pub(super) struct MemberClients {
    trusted: Trusted,
    clients: RefCell<BTreeMap<String, EtcdClient>>,
}

impl MemberClients {
    pub(super) fn new(trusted: Trusted) -> Self {
        Self { trusted, clients: RefCell::default() }
    }

    /// The answers by member id: `status` and `move`, or `error`.
    pub(super) async fn survey(&self, client: &EtcdClient) -> Result<Value, Status> {
        let members = client.call(MemberListRequest::default()).await.map_err(status_of)?.members;
        let is_advertised = |url: &String| members.iter().any(|member| member.client_ur_ls.contains(url));
        self.clients.borrow_mut().retain(|url, _| is_advertised(url));
        let ask = async |member: &Member| (member.id.to_string(), self.ask(client, member).await);
        Ok(Value::Object(join_all(members.iter().map(ask)).await.into_iter().collect()))
    }

    async fn ask(&self, client: &EtcdClient, member: &Member) -> Value {
        let (id, mut failure) = (member.id.to_string(), "it has no client URL".to_owned());
        for url in &member.client_ur_ls {
            match self.ask_at(client, url).await {
                // A URL on loopback may lead to another server here.
                Ok(answer) if answer["status"]["header"]["member_id"] != id => {
                    failure = format!("another member answers at {url}");
                }
                Ok(answer) => return answer,
                Err(status) => failure = status.message().to_owned(),
            }
        }
        json!({ "error": failure })
    }

    async fn ask_at(&self, client: &EtcdClient, url: &str) -> Result<Value, Status> {
        self.trusted.check(client, url).map_err(Status::failed_precondition)?;
        let known = self.clients.borrow().get(url).cloned();
        let own =
            known.map_or_else(|| client.only(url), Ok).map_err(status_of)?.with_limit(Some(MEMBER_LIMIT));
        self.clients.borrow_mut().insert(url.to_owned(), own.clone());
        own.within_limit(own.connect()).await.map_err(status_of)?;
        let status = read(&own, "/v3/maintenance/status", b"{}").await?;
        // etcd does not have this call.
        let moving = read(&own, "/v3/move/status", b"{}").await.ok();
        Ok(json!({ "status": status, "move": moving }))
    }
}
