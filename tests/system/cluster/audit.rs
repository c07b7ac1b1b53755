//! Tests the audit log in a cluster: changes made through other members, requests on the peer port, and received
//! snapshots.

use serde_json::json;

use crate::audit::{AUDIT_FLAG, count, expect, lines, revisions};
use crate::cluster::members::{Cluster, Options};
use crate::cluster::membership::add_member;
use crate::support::until::until;

#[tokio::test]
async fn each_member_records_all_changes() {
    let options = Options::with_flags(&[AUDIT_FLAG, "--strict-reconfig-check=false"]);
    let cluster = Cluster::start_with(3, options.steady()).await;
    let leader = cluster.leader().await;
    let follower = (leader + 1) % 3;
    let via = format!("{:x}", cluster.id(follower));
    let revision = cluster.put_at(follower, "key", "secret").await;
    for member in 0..3 {
        let source = if member == follower { json!({"event": "call"}) } else { json!({"via": via}) };
        let line =
            expect(cluster.work_dir(member), json!({"keys": [{"key": "key"}], "revision": revision})).await;
        assert_eq!(count(&[line], &source), 1);
        assert_eq!(revisions(&lines(cluster.work_dir(member))), (2..=revision).collect::<Vec<_>>());
    }
    add_member(&cluster, follower, "http://127.0.0.1:1", true).await.expect("the learner is added");
    let call =
        expect(cluster.work_dir(follower), json!({"call": "MemberAdd", "learner": true, "result": "ok"}))
            .await;
    let forwarded = json!({"api": "peer", "call": "ChangeMembers", "member": call["member"], "via": via});
    expect(cluster.work_dir(leader), forwarded).await;
    let applied = json!({"event": "applied", "action": "add", "member": call["member"]});
    expect(cluster.work_dir((leader + 2) % 3), applied).await;
}

#[tokio::test]
async fn a_received_snapshot_is_recorded_as_a_gap() {
    let flags = [AUDIT_FLAG, "--snapshot-catchup-entries=0", "--backend-batch-interval=10ms"];
    let mut cluster = Cluster::start_with(1, Options::with_flags(&flags)).await;
    let revision = cluster.put_at(0, "key", "secret").await;
    let (learner, url) = cluster.prepare_member().await;
    add_member(&cluster, 0, &url, true).await.expect("the learner is added");
    cluster.launch(learner).await;
    until("the learner has the key", async || {
        cluster.status(learner).await.header.is_some_and(|header| header.revision == revision)
    })
    .await;
    expect(
        cluster.work_dir(learner),
        json!({"event": "gap", "after_revision": 1, "through_revision": revision}),
    )
    .await;
    expect(cluster.work_dir(learner), json!({"api": "peer", "call": "Snapshot", "result": "ok"})).await;
}
