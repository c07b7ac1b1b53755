//! Starts the members of one side of a comparison, and holds the clients for each member.

use std::path::Path;

use decklog::internal::wire::etcdserverpb::cluster_client::ClusterClient;
use decklog::internal::wire::etcdserverpb::kv_client::KvClient;
use decklog::internal::wire::etcdserverpb::lease_client::LeaseClient;
use decklog::internal::wire::etcdserverpb::maintenance_client::MaintenanceClient;
use decklog::internal::wire::etcdserverpb::{LeaseKeepAliveRequest, RangeRequest};
use futures_util::future::join_all;
use tonic::{Response, Status};

use crate::compat::response::StepResponse;
use crate::compat::transport::{Gateway, Transport};
use crate::support::proxy::Proxy;
use crate::support::server::{Launch, Server};

pub struct Member {
    pub server: Server,
    pub kv: KvClient<Transport>,
    pub lease: LeaseClient<Transport>,
    pub maintenance: MaintenanceClient<Transport>,
    pub cluster: ClusterClient<Transport>,
    _proxy: Option<Proxy>,
}

/// Starts a new cluster with `count` members. Their clients use gRPC or JSON.
pub async fn start(binary: &Path, flags: &[&str], (count, uses_json): (usize, bool)) -> Vec<Member> {
    let mut launches: Vec<Launch> = (0..count).map(|_| Launch::new(binary, flags)).collect();
    let name = |(index, launch): (usize, &Launch)| format!("m{index}=http://127.0.0.1:{}", launch.peer_port);
    let all: Vec<String> = launches.iter().enumerate().map(name).collect();
    for (index, launch) in launches.iter_mut().enumerate() {
        let names = [format!("--name=m{index}"), format!("--initial-cluster={}", all.join(","))];
        launch.more_flags.extend(names);
    }
    join_all(
        launches.into_iter().map(|launch| async { Member::new(Server::launch(launch).await, uses_json) }),
    )
    .await
}

impl Member {
    fn new(server: Server, uses_json: bool) -> Self {
        let channel = match uses_json {
            true => Transport::Json(Gateway::new(server.launch.client_port)),
            false => Transport::Grpc(server.channel.clone()),
        };
        Self {
            kv: KvClient::new(channel.clone()),
            lease: LeaseClient::new(channel.clone()),
            maintenance: MaintenanceClient::new(channel.clone()),
            cluster: ClusterClient::new(channel),
            server,
            _proxy: None,
        }
    }

    /// Starts a gRPC proxy in front of the member, and routes all further calls through it.
    pub async fn behind_proxy(mut self, flags: &[&str]) -> Self {
        let proxy = Proxy::grpc(&[self.server.launch.client_url()], flags).await;
        self.server.channel = proxy.channel();
        Self { _proxy: Some(proxy), ..Self::new(self.server, false) }
    }

    /// Waits until this member has applied everything that any member had acknowledged.
    pub async fn catch_up(&mut self) -> Result<(), Status> {
        let request = RangeRequest { key: "x".into(), count_only: true, ..Default::default() };
        self.kv.range(request).await.map(drop)
    }

    pub async fn keep_alive_once(&mut self, request: LeaseKeepAliveRequest) -> StepResponse {
        let responses = self.lease.lease_keep_alive(tokio_stream::once(request)).await;
        let first = match responses {
            Ok(mut responses) => responses.get_mut().message().await,
            Err(status) => Err(status),
        };
        let missing = || Status::internal("the stream ended without an answer");
        StepResponse::from_result(
            first.and_then(|response| response.ok_or_else(missing)).map(Response::new),
            StepResponse::LeaseKeepAlive,
        )
    }
}
