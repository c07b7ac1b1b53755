//! Tests user management and downgrades at members that learned the member list from a snapshot. For these requests, a
//! member must know the release of every peer. Regression tests: a peer's release was not recorded if the peer
//! connected before the member list was known.

use decklog::internal::wire::authpb::UserAddOptions;
use decklog::internal::wire::etcdserverpb::auth_client::AuthClient;
use decklog::internal::wire::etcdserverpb::downgrade_request::DowngradeAction;
use decklog::internal::wire::etcdserverpb::{AuthUserAddRequest, AuthUserListRequest};
use tonic::{Code, Status};

use crate::cluster::members::{Cluster, Options, channel};
use crate::cluster::membership::{add_despite_elections, add_member};
use crate::cluster::releases::downgrade;
use crate::support::until::wait_for;

#[derive(Clone, Copy)]
enum Feature {
    Users,
    Downgrade,
}

/// Checks each feature on a separate cluster, because the members' releases are checked only at the first use of a
/// feature.
async fn for_each_feature(start: impl AsyncFn() -> (Cluster, usize)) {
    let check = async |feature| {
        let (cluster, member) = start().await;
        let mut refusal = None;
        // The member may still be a learner, or be connecting.
        let used = wait_for(async || {
            use_feature(&cluster, member, feature).await.map_err(|status| refusal = Some(status)).ok()
        });
        assert!(used.await.is_some(), "the request is still refused: {refusal:?}");
    };
    tokio::join!(check(Feature::Users), check(Feature::Downgrade));
}

/// Uses a feature at one member, and checks the effect at member 0. An earlier attempt may have had this effect.
async fn use_feature(cluster: &Cluster, member: usize, feature: Feature) -> Result<(), Status> {
    let auth = |member: usize| AuthClient::new(channel(&cluster.urls()[member]));
    let (result, has_effect) = match feature {
        Feature::Users => {
            let options = Some(UserAddOptions { no_password: true });
            let request = AuthUserAddRequest { name: "root".to_owned(), options, ..Default::default() };
            let result = auth(member).user_add(request).await.map(drop);
            (result, auth(0).user_list(AuthUserListRequest {}).await?.into_inner().users == ["root"])
        }
        Feature::Downgrade => {
            let result = downgrade(cluster, member, DowngradeAction::Enable).await.map(drop);
            (result, cluster.status(0).await.downgrade_info.is_some_and(|info| info.enabled))
        }
    };
    if has_effect { Ok(()) } else { result.and(Err(Status::new(Code::Unknown, "no effect at member 0"))) }
}

#[tokio::test]
async fn a_joined_member_accepts_users_and_downgrades() {
    for_each_feature(async || {
        let mut cluster = Cluster::start(1).await;
        let (member, url) = cluster.prepare_member().await;
        add_member(&cluster, 0, &url, false).await.expect("the member is added");
        cluster.launch(member).await;
        (cluster, member)
    })
    .await;
}

#[tokio::test]
async fn a_rejoined_member_accepts_users_and_downgrades() {
    for_each_feature(async || {
        let mut cluster = Cluster::start_with(3, Options::without_reconfig_check(0)).await;
        cluster.kill(2);
        cluster.delete_data(2);
        cluster.add_flags(2, &["--rejoin", "--promote-when-ready"]);
        cluster.launch(2).await;
        (cluster, 2)
    })
    .await;
}

/// The member was down while another one was added.
#[tokio::test]
async fn a_lagging_member_accepts_users_and_downgrades() {
    for_each_feature(async || {
        let options = Options::with_flags(&["--strict-reconfig-check=false", "--snapshot-catchup-entries=1"]);
        let mut cluster = Cluster::start_with(3, options).await;
        cluster.kill(2);
        cluster.put_at(0, "key", "value").await;
        let (member, url) = cluster.prepare_member().await;
        add_despite_elections(&cluster, 0, &url, true).await.expect("the member is added");
        cluster.launch(member).await;
        // A clean shutdown flushes the store, after which the raft log drops its entries. Member 2 then needs a
        // snapshot.
        for restarted in [0, 1] {
            cluster.stop(restarted).await;
            cluster.launch(restarted).await;
        }
        cluster.launch(2).await;
        cluster.wait_for_log(2, "installed a received snapshot").await;
        (cluster, 2)
    })
    .await;
}
