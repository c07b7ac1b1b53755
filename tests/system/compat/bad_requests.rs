//! A table of bad requests with their exact error codes and texts. Every row goes to both servers.

mod cluster;
mod kv;
mod lease;
mod maintenance;

use decklog::internal::wire::etcdserverpb::{
    DowngradeRequest, MemberAddRequest, MemberPromoteRequest, MemberRemoveRequest, MemberUpdateRequest,
    MoveLeaderRequest,
};
use tonic::Code;

use crate::compat::compare::Comparison;
use crate::compat::response::StepResponse;
use crate::compat::run::ServerPair;
use crate::compat::sequences::Step;
use crate::compat::side::Side;

/// A request that the servers must refuse.
pub struct Row {
    pub name: &'static str,
    pub call: Call,
    pub code: Code,
    pub text: &'static str,
    pub etcd: Etcd35,
}

pub enum Call {
    Step(Step),
    Downgrade(DowngradeRequest),
    MoveLeader(MoveLeaderRequest),
    MemberAdd(MemberAddRequest),
    MemberPromote(MemberPromoteRequest),
    MemberRemove(MemberRemoveRequest),
    MemberUpdate(MemberUpdateRequest),
    /// A method that no server has, by its path.
    Unknown(&'static str),
}

/// The behaviour of etcd 3.5 for a request that etcd 3.7 and Decklog refuse.
pub enum Etcd35 {
    /// etcd 3.5 returns the same error as Decklog.
    Same,
    /// The request is not sent to etcd 3.5, for the given reason.
    Skipped(&'static str),
}

impl Row {
    pub fn new(name: &'static str, call: Call, code: Code, text: &'static str) -> Self {
        Self { name, call, code, text, etcd: Etcd35::Same }
    }

    pub fn with_etcd_35(mut self, etcd: Etcd35) -> Self {
        self.etcd = etcd;
        self
    }
}

/// Sends every row to both servers. Returns a description of each wrong response.
pub async fn wrong_responses(servers: &mut ServerPair) -> Vec<String> {
    prepare(&mut servers.etcd).await;
    prepare(&mut servers.decklog).await;
    let mut wrong = Vec::new();
    for row in kv::rows().into_iter().chain(lease::rows()).chain(maintenance::rows()).chain(cluster::rows()) {
        let is_sent = match row.etcd {
            Etcd35::Same => true,
            Etcd35::Skipped(reason) => {
                println!("not sent to etcd 3.5: {} ({reason})", row.name);
                false
            }
        };
        let is_self_test = servers.comparison == Comparison::EtcdWithItself;
        let sides = [
            ("etcd", &mut servers.etcd, is_sent),
            ("decklog", &mut servers.decklog, is_sent || !is_self_test),
        ];
        for (name, side, is_sent) in sides {
            if !is_sent {
                continue;
            }
            let response = call(side, &row.call).await;
            let expected = StepResponse::Failed { code: row.code, text: row.text.to_owned() };
            if response != expected {
                wrong.push(format!("{name}: {}\n  expected {expected:?}\n  answered {response:?}", row.name));
            }
        }
    }
    wrong
}

/// Creates the keys, the lease and the compacted revisions that the table assumes.
async fn prepare(side: &mut Side) {
    for step in kv::preparation() {
        let response = side.call(&step).await;
        assert!(!matches!(response, StepResponse::Failed { .. }), "the preparation failed: {response:?}");
    }
}

async fn call(side: &mut Side, call: &Call) -> StepResponse {
    match call {
        Call::Step(step) => side.call(step).await,
        Call::Downgrade(request) => refusal(side.any_member().maintenance.downgrade(request.clone()).await),
        Call::MoveLeader(request) => refusal(side.any_member().maintenance.move_leader(*request).await),
        Call::MemberAdd(request) => refusal(side.any_member().cluster.member_add(request.clone()).await),
        Call::MemberPromote(request) => refusal(side.any_member().cluster.member_promote(*request).await),
        Call::MemberRemove(request) => refusal(side.any_member().cluster.member_remove(*request).await),
        Call::MemberUpdate(request) => {
            refusal(side.any_member().cluster.member_update(request.clone()).await)
        }
        Call::Unknown(path) => refusal(side.call_unknown_method(path).await),
    }
}

/// Extracts the error of a call. A success becomes an error with the code `Ok`, which no row expects.
fn refusal<T: std::fmt::Debug>(result: Result<tonic::Response<T>, tonic::Status>) -> StepResponse {
    match result {
        Ok(response) => {
            StepResponse::Failed { code: Code::Ok, text: format!("answered {:?}", response.into_inner()) }
        }
        Err(status) => StepResponse::Failed { code: status.code(), text: status.message().to_owned() },
    }
}
