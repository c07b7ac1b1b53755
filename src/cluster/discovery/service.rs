//! A client for etcd's v3 discovery service, which can be any running cluster. An operator stores the size of the new
//! cluster there, and each new member registers itself. The first members to register, up to that size, form the
//! cluster.

use std::time::Duration;

use tokio::time::{sleep, timeout};
use tonic::transport::Channel;
use tonic::{Code, Status};

use super::Error;
use crate::base::ids::MemberId;
use crate::config::DiscoveryService;
use crate::net::login::{Token, log_in, with_token};
use crate::net::{Dialer, Target, Tls};
use crate::wire::KeyValue;
use crate::wire::etcdserverpb::kv_client::KvClient;
use crate::wire::etcdserverpb::{PutRequest, RangeRequest};

const REGISTRY: &str = "/_etcd/registry";
/// etcd's error for a JWT that was issued before a change of users or roles.
const OLD_REVISION: &str = "revision of auth store is old";
/// How often a registered member checks whether all other members have registered.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
const FIRST_PAUSE: Duration = Duration::from_secs(1);
const MAX_PAUSE: Duration = Duration::from_secs(30);

/// Why a request to the discovery service has failed.
enum Failure {
    /// A later request may succeed.
    Retryable(String),
    /// The authentication token has expired or is outdated, so the client must log in again.
    OldToken(String),
    Permanent(Error),
}

impl From<Status> for Failure {
    fn from(status: Status) -> Self {
        match status.code() {
            code if code == Code::Unauthenticated || status.message().ends_with(OLD_REVISION) => {
                Self::OldToken(status.message().to_owned())
            }
            Code::PermissionDenied | Code::InvalidArgument => refused(status.message()),
            _ => Self::Retryable(status.message().to_owned()),
        }
    }
}

fn refused(why: &str) -> Failure {
    Failure::Permanent(Error::Service(why.to_owned()))
}

/// Registers a member, and waits until the cluster is complete. Returns all members in the format of
/// `--initial-cluster`.
pub async fn join(service: &DiscoveryService, id: MemberId, registration: &str) -> Result<String, Error> {
    let (mut pause, tls) = (FIRST_PAUSE, Tls::load(service.tls.clone())?);
    loop {
        let mut failed = Vec::new();
        for endpoint in &service.endpoints {
            let Some(target) = Target::from_endpoint(endpoint, service.is_secure) else {
                return Err(Error::Service(format!("{endpoint:?} is not a valid endpoint")));
            };
            let joined = async {
                let dialer = Dialer { target, tls: tls.clone() };
                loop {
                    match Registry::open(service, dialer.clone()).await?.join(id, registration).await {
                        Err(Failure::OldToken(error)) if service.user.is_some() => {
                            tracing::info!(error, "logging in to the discovery service again");
                            sleep(CHECK_INTERVAL).await;
                        }
                        result => return result,
                    }
                }
            };
            match joined.await {
                Ok(cluster) => return Ok(cluster),
                Err(Failure::Permanent(error)) => return Err(error),
                Err(Failure::OldToken(why)) => return Err(Error::Service(why)),
                Err(Failure::Retryable(why)) => failed.push(format!("{endpoint}: {why}")),
            }
        }
        tracing::warn!(failed = failed.join("; "), "the discovery service does not respond; retrying");
        sleep(pause).await;
        pause = (pause * 2).min(MAX_PAUSE);
    }
}

struct Registry<'a> {
    service: &'a DiscoveryService,
    kv: KvClient<Channel>,
    token: Option<Token>,
}

impl<'a> Registry<'a> {
    async fn open(service: &'a DiscoveryService, dialer: Dialer) -> Result<Self, Failure> {
        let endpoint = dialer.target.grpc_endpoint().map_err(|error| refused(&error.to_string()))?;
        let endpoint = endpoint
            .timeout(service.request_timeout)
            .http2_keep_alive_interval(service.keepalive_time)
            .keep_alive_timeout(service.keepalive_timeout);
        let connected = timeout(service.dial_timeout, endpoint.connect_with_connector(dialer)).await;
        let channel = match connected {
            Ok(Ok(channel)) => channel,
            Ok(Err(error)) => {
                let why =
                    std::error::Error::source(&error).map_or_else(|| error.to_string(), ToString::to_string);
                return Err(Failure::Retryable(why));
            }
            Err(_elapsed) => return Err(Failure::Retryable("the connection timed out".to_owned())),
        };
        let token = match &service.user {
            Some((name, password)) => log_in(&channel, name, password).await?,
            None => None,
        };
        Ok(Self { service, kv: KvClient::new(channel), token })
    }

    async fn join(&mut self, id: MemberId, registration: &str) -> Result<String, Failure> {
        let root = format!("{REGISTRY}/{}", self.service.token);
        let size = self.range(format!("{root}/_config/size"), Vec::new()).await?;
        let size = size.first().ok_or_else(|| refused("size key not found"))?;
        let size = std::str::from_utf8(&size.value).ok().and_then(|size| size.parse().ok());
        let size: usize = size.filter(|size| *size > 0).ok_or_else(|| refused("size key is bad"))?;
        let key = format!("{root}/members/{:x}", id.0);
        loop {
            let mut members =
                self.range(format!("{root}/members/"), format!("{root}/members0").into()).await?;
            members.sort_by_key(|member| member.create_revision);
            let is_registered = members.iter().any(|member| member.key == key);
            members.truncate(size);
            if members.len() == size {
                if !members.iter().any(|member| member.key == key) {
                    return Err(refused("cluster is full"));
                }
                let members = members.iter().map(|member| String::from_utf8_lossy(&member.value));
                return Ok(members.collect::<Vec<_>>().join(","));
            }
            if is_registered {
                sleep(CHECK_INTERVAL).await;
            } else {
                let put = PutRequest {
                    key: key.clone().into(),
                    value: registration.to_owned().into(),
                    ..PutRequest::default()
                };
                let put = with_token(put, self.token.as_ref());
                self.kv.put(put).await?;
                tracing::info!(
                    wanted = size,
                    found = members.len() + 1,
                    "registered with the discovery service"
                );
            }
        }
    }

    async fn range(&mut self, key: String, range_end: Vec<u8>) -> Result<Vec<KeyValue>, Failure> {
        let range = RangeRequest { key: key.into(), range_end: range_end.into(), ..RangeRequest::default() };
        let range = with_token(range, self.token.as_ref());
        let pairs = self.kv.range(range).await?.into_inner().kvs;
        let pairs: Result<_, _> = pairs.iter().map(|pair| pair.decode()).collect();
        pairs.map_err(|error| refused(&error.to_string()))
    }
}
