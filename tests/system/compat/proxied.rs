//! Runs the comparisons with `decklog grpc-proxy` in front of Decklog, with and without a namespace.

use decklog::internal::wire::etcdserverpb::kv_client::KvClient;
use decklog::internal::wire::etcdserverpb::request_op::Request;
use decklog::internal::wire::etcdserverpb::{PutRequest, RangeRequest, TxnRequest};
use tonic::transport::Channel;

use super::compare::Comparison;
use super::run::ServerPair;
use super::sequences::{self, Step};
use super::side::Side;
use super::{SEQUENCES, STEPS, Setup, bad_requests, member, run_sequences};
use crate::support::seeds::{cases, scale, seed};
use crate::support::server::decklog_program;

/// Keys outside the namespace `shop/`: its neighbours, and names that the operation sequences use inside it.
const OUTSIDE: [&str; 8] = ["\0", "p0/a", "p1/b", "shop", "shop/", "shop0", "shop0a", "z"];

#[tokio::test]
async fn responses_through_the_proxy_match_etcd() {
    let Some(setup) = Setup::find("responses_through_the_proxy_match_etcd") else { return };
    let setup = Setup { has_proxy: true, ..setup };
    run_sequences(&setup, 1, seed(), cases(SEQUENCES)).await;
    let wrong = bad_requests::wrong_responses(&mut setup.start().await).await;
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

/// Compares a proxy's namespace with an empty store. Both stores first get the `OUTSIDE` keys, so that their revisions
/// are equal. The cleanup then deletes those keys from the plain store, but must not reach them through the namespace.
#[tokio::test]
async fn a_namespace_behaves_like_an_empty_store() {
    let seed = seed();
    let start = || member::start(decklog_program(), &["--unsafe-no-fsync"], (1, false));
    let (empty, mut shared) = tokio::join!(start(), start());
    let direct = shared[0].server.channel.clone();
    for channel in [&empty[0].server.channel, &direct] {
        for key in OUTSIDE {
            let request = PutRequest { key: key.into(), value: "outside".into(), ..Default::default() };
            KvClient::new(channel.clone()).put(request).await.expect("written");
        }
    }
    let shared = shared.remove(0).behind_proxy(&["--namespace=shop/"]).await;
    let mut servers = ServerPair {
        etcd: Side::new(empty, seed),
        decklog: Side::new(vec![shared], seed),
        comparison: Comparison::EtcdWithItself,
        response_counts: Default::default(),
    };
    let inside = PutRequest { key: "a".into(), ..Default::default() };
    let before = all_pairs(&direct).await;
    for side in [&mut servers.etcd, &mut servers.decklog] {
        side.any_member().kv.put(inside.clone()).await.expect("written");
        side.clean_up().await.expect("the side is emptied");
    }
    for index in 0..cases(SEQUENCES) {
        let mut sequence = sequences::generate(seed, index, STEPS);
        // HashKV covers the whole store, including keys outside the namespace.
        sequence.retain(|step| !matches!(step, Step::HashKv(_)));
        for step in &mut sequence {
            if let Step::Txn(txn) = step {
                close_deletions(txn);
            }
        }
        if let Err(difference) = servers.run(&sequence).await {
            panic!("program {index}: {difference}\n  step: {:?}", sequence.get(difference.step));
        }
    }
    assert_eq!((before.len(), all_pairs(&direct).await), (OUTSIDE.len(), before));
    if scale() >= 1.0 {
        assert!(servers.response_counts.contains_key("Txn"), "{:?}", servers.response_counts);
    }
}

/// Gives each open-ended deletion in a transaction a range end. A transaction must not put a key that it also deletes.
/// As in etcd, that check overlooks open-ended deletions, but in a namespace every range has an end, so the two sides
/// would differ.
fn close_deletions(txn: &mut TxnRequest) {
    for request in txn.success.iter_mut().chain(&mut txn.failure).filter_map(|op| op.request.as_mut()) {
        match request {
            Request::RequestDeleteRange(deletion) if deletion.range_end == "\0" => {
                deletion.range_end = "~".into()
            }
            Request::RequestTxn(nested) => close_deletions(nested),
            _ => {}
        }
    }
}

async fn all_pairs(channel: &Channel) -> Vec<decklog::internal::wire::EncodedKeyValue> {
    let all = RangeRequest { key: "\0".into(), range_end: "\0".into(), ..Default::default() };
    KvClient::new(channel.clone()).range(all).await.expect("read").into_inner().kvs
}
