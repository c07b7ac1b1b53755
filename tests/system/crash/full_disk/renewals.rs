//! Leases stay alive on a full disk.

use decklog::internal::wire::etcdserverpb::{
    LeaseGrantRequest, LeaseKeepAliveRequest, LeaseTimeToLiveRequest,
};

use super::{SmallDisk, Writer};
use crate::crash::process::Member;
use crate::support::until::until;

#[tokio::test]
async fn a_lease_with_a_checkpoint_is_renewed_on_a_full_disk() {
    let temp_dir = tempfile::tempdir().expect("a temporary folder can be created");
    let Some(disk) = SmallDisk::mount("renewals on a full disk", &temp_dir.path().join("small"), 160) else {
        return;
    };
    let member = Member::new(&disk.path.join("data"));
    let mut process = member.start().await;
    process.lease().lease_grant(LeaseGrantRequest { id: 1, ttl: 600 }).await.expect("there is space");
    until("the lease has aged", async || {
        let left = process.lease().lease_time_to_live(LeaseTimeToLiveRequest { id: 1, keys: false }).await;
        left.is_ok_and(|left| left.into_inner().ttl < 599)
    })
    .await;
    // A clean shutdown writes a checkpoint of the lease's remaining TTL.
    process.stop().await;
    let process = member.start().await;
    process.lease().lease_grant(LeaseGrantRequest { id: 2, ttl: 200 }).await.expect("there is space");
    disk.fill();
    Writer::default().put_until_refused(&process, false).await;

    let renewals = tokio_stream::iter([1, 2].map(|id| LeaseKeepAliveRequest { id }));
    let mut responses =
        process.lease().lease_keep_alive(renewals).await.expect("the stream opens").into_inner();
    for ttl in [600, 200] {
        assert_eq!(
            responses.message().await.expect("the lease is renewed").map(|response| response.ttl),
            Some(ttl)
        );
    }
}
