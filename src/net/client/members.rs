//! Connects to the members in a member list, for the tools that query every member.
//!
//! An advertised URL is not reliable: it may lead to another member or to an unrelated server. So the `trust` module
//! decides whether a URL gets credentials, and a response counts only if it carries the expected member ID.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::net::IpAddr;

use futures_util::future::{join_all, select_ok};
use tonic::Code;

use super::{Error, EtcdClient, TrustPolicy};
use crate::wire::etcdserverpb as pb;
use crate::wire::moving::{MoveStatusRequest, MoveStatusResponse};

pub(crate) struct MemberClients {
    /// The client with the endpoints that the user gave, and with the timeout for each call.
    cluster: EtcdClient,
    trusted: TrustPolicy,
    /// One client per URL, cached so that connections and logins are reused from one poll of the members to the next.
    clients: RefCell<BTreeMap<String, EtcdClient>>,
}

/// The status that a member reports about itself.
pub(crate) struct MemberResponse {
    /// A client that is connected to this member only.
    pub(crate) client: EtcdClient,
    pub(crate) status: pb::StatusResponse,
    /// The member's report on a migration between etcd and Decklog, or `None` if the member runs etcd.
    pub(crate) decklog: Option<MoveStatusResponse>,
}

/// Whether a URL refers to the caller's own host, or to a host on the network.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum UrlScope {
    /// A loopback address or a unix socket.
    LocalHost,
    /// `0.0.0.0` or `::`. The server listens on the network, but a client that dials this URL reaches its own host.
    Unspecified,
    Network,
}

impl MemberClients {
    pub(crate) fn new(cluster: EtcdClient, trusted: TrustPolicy) -> Self {
        Self { cluster, trusted, clients: RefCell::default() }
    }

    /// Makes the clients created from here on use the token of `logged_in`. This is the only way to authenticate at a
    /// learner, which rejects logins.
    pub(crate) fn adopt_login(&self, logged_in: &EtcdClient) {
        let login = logged_in.state.lock().login.clone();
        self.cluster.state.lock().login = login;
    }

    /// Returns the client URLs of `member` that may lead to it from this host. A URL such as `localhost` is excluded if
    /// the cluster is remote, or if several members advertise it, as members in containers do.
    pub(crate) fn usable_urls<'a>(&self, member: &'a pb::Member, all: &[pb::Member]) -> Vec<&'a String> {
        let is_remote = self.cluster.endpoints().iter().all(|url| UrlScope::of(url) == UrlScope::Network);
        let is_shared =
            |url| all.iter().any(|other| other.id != member.id && other.client_ur_ls.contains(url));
        let is_usable =
            |url: &'a String| UrlScope::of(url) == UrlScope::Network || !(is_remote || is_shared(url));
        member.client_ur_ls.iter().filter(|url| is_usable(url)).collect()
    }

    /// Returns a client for one URL, or the reason why that URL must not be contacted.
    pub(crate) fn client_for(&self, url: &str) -> Result<EtcdClient, String> {
        self.trusted.check(&self.cluster, url)?;
        let mut clients = self.clients.borrow_mut();
        if !clients.contains_key(url) {
            clients
                .insert(url.to_owned(), self.cluster.for_endpoint(url).map_err(|error| error.to_string())?);
        }
        Ok(clients[url].clone())
    }

    /// Queries all listed members concurrently. Returns each member's response, or the reason why there is none, in the
    /// order of the list.
    pub(crate) async fn query_all(
        &self,
        list: &pb::MemberListResponse,
    ) -> Vec<Result<MemberResponse, String>> {
        let is_listed = |url: &String| list.members.iter().any(|member| member.client_ur_ls.contains(url));
        self.clients.borrow_mut().retain(|url, _| is_listed(url) || self.cluster.endpoints().contains(url));
        join_all(list.members.iter().map(|member| self.query_member(member, list))).await
    }

    /// Queries one member at its advertised URLs, and then at the user's endpoints. The advertised URLs come first,
    /// because an endpoint may be a proxy that spreads calls over all members.
    async fn query_member(
        &self,
        member: &pb::Member,
        list: &pb::MemberListResponse,
    ) -> Result<MemberResponse, String> {
        let query = async |url: &str| {
            let client = self.client_for(url)?;
            // Connect explicitly, because a call would keep waiting for a member that is down.
            client.run_with_timeout(client.connect()).await.map_err(|error| error.to_string())?;
            let response = MemberResponse::fetch(client).await.map_err(|error| error.to_string())?;
            let header = response.status.header.unwrap_or_default();
            match (header.cluster_id, header.member_id)
                == (list.header.unwrap_or_default().cluster_id, member.id)
            {
                true => Ok(response),
                false => Err(format!("another member answers at {url:?}")),
            }
        };
        let mut why = match member.client_ur_ls.first() {
            Some(first) => format!("it advertises {first:?}, which does not identify it from this host"),
            None if member.is_standby() => "a standby does not advertise a client URL".to_owned(),
            None => return Err("it has never started".to_owned()),
        };
        let advertised = self.usable_urls(member, &list.members);
        for url in &advertised {
            match query(url).await {
                Ok(response) => return Ok(response),
                Err(error) => why = error,
            }
        }
        let mut given = self.cluster.endpoints();
        given.retain(|endpoint| !advertised.contains(&endpoint));
        if !given.is_empty()
            && let Ok((response, _)) = select_ok(given.iter().map(|url| Box::pin(query(url)))).await
        {
            return Ok(response);
        }
        Err(if why.contains("--endpoints") {
            why
        } else {
            format!("{why}; if it is running, add its URL to --endpoints")
        })
    }
}

impl MemberResponse {
    pub(crate) async fn fetch(client: EtcdClient) -> Result<Self, Error> {
        let status = client.call(pb::StatusRequest {}).await?;
        let decklog = match client.call(MoveStatusRequest {}).await {
            Err(Error::Refused(status)) if status.code() == Code::Unimplemented => None,
            response => Some(response?),
        };
        Ok(Self { client, status, decklog })
    }
}

impl UrlScope {
    pub(crate) fn of(url: &str) -> Self {
        let url =
            url.parse::<http::Uri>().ok().filter(|_| !url.starts_with("unix:") && !url.starts_with("unixs:"));
        let host = url.as_ref().and_then(http::Uri::host).unwrap_or_default().trim_matches(['[', ']']);
        match host.parse::<IpAddr>().map(|address| address.to_canonical()) {
            Ok(address) if address.is_unspecified() => Self::Unspecified,
            Ok(address) if address.is_loopback() => Self::LocalHost,
            Err(_name)
                if host.is_empty()
                    || host.split('.').any(|label| label.eq_ignore_ascii_case("localhost")) =>
            {
                Self::LocalHost
            }
            _ => Self::Network,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::net::client::{ChannelOptions, ClientIdentity, ClientSettings};

    #[test]
    fn urls_are_classified_by_scope() {
        for url in [
            "http://LocalHost:1",
            "localhost.localdomain:1",
            "127.0.0.2:1",
            ":1",
            "http://[::1]:1",
            "unix://a:1",
            "unixs:/a",
        ] {
            assert_eq!(UrlScope::of(url), UrlScope::LocalHost, "{url}");
        }
        for url in ["http://0.0.0.0:1", "https://[::]:1"] {
            assert_eq!(UrlScope::of(url), UrlScope::Unspecified, "{url}");
        }
        for url in ["http://a:1", "10.0.0.1:1", "https://[fd00::1]:1", "unix1.example:1"] {
            assert_eq!(UrlScope::of(url), UrlScope::Network, "{url}");
        }
    }

    #[test]
    fn local_urls_of_remote_member_are_skipped() {
        let urls =
            ["http://localhost:1", "http://0.0.0.0:1", "http://[::]:1", "unix://a:1", "http://b.example:1"];
        let member = pb::Member { client_ur_ls: urls.map(String::from).into(), ..Default::default() };
        let usable_from = |endpoint: &str| {
            let channel = ChannelOptions::from_flags(&Default::default()).expect("there are no files");
            let client =
                EtcdClient::new(ClientSettings::new(channel, ClientIdentity::Anonymous), &[endpoint.into()]);
            MemberClients::new(client.expect("a valid endpoint"), TrustPolicy::AllMembers)
                .usable_urls(&member, &[])
        };
        assert_eq!(usable_from("a.example:1"), ["http://b.example:1"]);
        assert_eq!(usable_from("localhost:2"), urls);
    }
}
