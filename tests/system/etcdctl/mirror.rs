//! `etcdctl make-mirror` copies existing keys and later changes between Decklog and real etcd, in both directions.

use std::path::Path;
use std::process::Command;

use bytes::Bytes;
use decklog::internal::wire::etcdserverpb::kv_client::KvClient;
use decklog::internal::wire::etcdserverpb::request_op::Request;
use decklog::internal::wire::etcdserverpb::{
    DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest,
};
use tonic::transport::Channel;

use crate::support::captured::CapturedProcess;
use crate::support::peers::peer_or_skip;
use crate::support::server::{Server, decklog_program};
use crate::support::until::{LIMIT, wait_for};

/// The number of keys to mirror. It exceeds make-mirror's page size of 1000 keys.
const KEYS: usize = 1200;
const BATCH: usize = 100;

#[tokio::test]
async fn make_mirror_works_in_both_directions() {
    let test = "make_mirror_works_in_both_directions";
    let (Some(etcd), Some(etcdctl)) = (peer_or_skip(test, "etcd"), peer_or_skip(test, "etcdctl")) else {
        return;
    };
    let (etcd, decklog) =
        tokio::join!(Server::start(&etcd, &["--unsafe-no-fsync"]), Server::start(decklog_program(), &[]));
    assert_mirrors(&etcdctl, &decklog, &etcd, "a").await;
    assert_mirrors(&etcdctl, &etcd, &decklog, "b").await;
    let (_dir, builtin) = super::builtin::etcdctl_symlink();
    assert_mirrors(&builtin, &decklog, &etcd, "c").await;
}

/// Expects all keys of `from` under `prefix` to appear in `to` under `mirror/`.
async fn assert_mirrors(etcdctl: &Path, from: &Server, to: &Server, prefix: &str) {
    let (mut source, mut target) = (kv(from), kv(to));
    fill(&mut source, prefix).await;
    let running = CapturedProcess::spawn(
        Command::new(etcdctl)
            .arg(format!("--endpoints=127.0.0.1:{}", from.launch.client_port))
            .args(["make-mirror", &format!("--prefix={prefix}/"), &format!("--dest-prefix=mirror/{prefix}/")])
            .arg(format!("127.0.0.1:{}", to.launch.client_port)),
    );
    let mirror = format!("mirror/{prefix}");
    wait_until_equal(&mut source, prefix, &mut target, &mirror).await;
    change(&mut source, prefix).await;
    wait_until_equal(&mut source, prefix, &mut target, &mirror).await;
    running.signal("TERM");
    running.end(LIMIT).expect("make-mirror ends after SIGTERM");
}

fn kv(server: &Server) -> KvClient<Channel> {
    KvClient::new(server.channel.clone()).max_decoding_message_size(usize::MAX)
}

fn key(prefix: &str, number: usize) -> Bytes {
    // A key may contain any bytes.
    [prefix.as_bytes(), b"/", &number.to_be_bytes(), &[0, 0xff]].concat().into()
}

fn put(key: Bytes, value: &'static str) -> Request {
    Request::RequestPut(PutRequest { key, value: Bytes::from_static(value.as_bytes()), ..Default::default() })
}

fn delete(key: Bytes) -> Request {
    Request::RequestDeleteRange(DeleteRangeRequest { key, ..Default::default() })
}

async fn write(kv: &mut KvClient<Channel>, requests: Vec<Request>) {
    let success = requests.into_iter().map(|request| RequestOp { request: Some(request) }).collect();
    kv.txn(TxnRequest { success, ..Default::default() }).await.expect("a transaction of writes succeeds");
}

async fn fill(kv: &mut KvClient<Channel>, prefix: &str) {
    for first in (0..KEYS).step_by(BATCH) {
        write(kv, (first..first + BATCH).map(|number| put(key(prefix, number), "first")).collect()).await;
    }
}

/// Puts and deletes keys, one or several in a revision.
async fn change(kv: &mut KvClient<Channel>, prefix: &str) {
    write(kv, vec![put(key(prefix, 0), "changed"), delete(key(prefix, 1)), put(key(prefix, KEYS), "new")])
        .await;
    write(kv, vec![put(key(prefix, 2), "changed once")]).await;
    write(kv, vec![put(key(prefix, 2), "changed twice")]).await;
    write(kv, vec![delete(key(prefix, 3))]).await;
    write(kv, vec![put(key(prefix, 3), "again")]).await;
}

async fn content(kv: &mut KvClient<Channel>, prefix: &str) -> Vec<(Bytes, Bytes)> {
    let (key, range_end) = (format!("{prefix}/"), format!("{prefix}0"));
    let request = RangeRequest { key: key.into(), range_end: range_end.into(), ..Default::default() };
    let response = kv.range(request).await.expect("the range succeeds").into_inner();
    let pairs = response.kvs.into_iter().map(|pair| pair.decode().expect("the pair is valid"));
    pairs.map(|pair| (pair.key.slice(prefix.len()..), pair.value)).collect()
}

async fn wait_until_equal(
    source: &mut KvClient<Channel>,
    prefix: &str,
    target: &mut KvClient<Channel>,
    mirror: &str,
) {
    let expected = content(source, prefix).await;
    assert_eq!(expected.len(), KEYS);
    let equal = wait_for(async || (content(target, mirror).await == expected).then_some(())).await;
    assert!(equal.is_some(), "only {} of {KEYS} keys are mirrored correctly", {
        let found = content(target, mirror).await;
        found.iter().filter(|pair| expected.contains(pair)).count()
    });
}
