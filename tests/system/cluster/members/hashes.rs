//! Compares the data of members by their key-value hashes.

use std::collections::BTreeSet;

use decklog::internal::wire::etcdserverpb::HashKvRequest;
use decklog::internal::wire::etcdserverpb::maintenance_client::MaintenanceClient;

use super::channel;
use crate::support::until::wait_for;

/// Waits until the members at these client URLs report the same revision and hash.
pub(super) async fn wait_until_equal(urls: &[&String]) {
    let mut seen = Vec::new();
    let are_equal = wait_for(async || {
        seen.clear();
        for url in urls {
            let mut client = MaintenanceClient::new(channel(url));
            // A member that was just promoted may not know it yet, and then returns an error.
            let response = client.hash_kv(HashKvRequest { revision: 0 }).await.ok();
            // etcd 3.5 has the hashed revision only in the header.
            let response = response.map(tonic::Response::into_inner);
            seen.push(
                response.map(|response| (response.hash, response.header.map(|header| header.revision))),
            );
        }
        (seen[0].is_some() && seen.iter().collect::<BTreeSet<_>>().len() == 1).then_some(())
    });
    let is_equal = are_equal.await.is_some();
    assert!(is_equal, "members differ: {seen:?}");
}
