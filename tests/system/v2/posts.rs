//! Tests the names of in-order keys under concurrent writes.

use std::thread;

use serde_json::Value;

use super::{body, call, port_of};
use crate::cluster::members::{Cluster, Options};

/// Returns the name and the creation index of an in-order key.
fn name_and_index(node: &Value) -> (u64, u64) {
    let name = node["key"].as_str().and_then(|key| key.rsplit('/').next()?.parse().ok());
    (name.expect("the name is a number"), node["createdIndex"].as_u64().expect("an index"))
}

/// Some writers delete their keys at once, as the clients of a lock do, and must still never get a name twice. Some
/// POSTs are refused after they got a name, and must not let the names run ahead of the index.
#[tokio::test]
async fn names_increase_with_the_index_on_all_members() {
    const WRITERS: usize = 12;
    const POSTS: usize = 6;
    let flags = ["--enable-v2", "--prefix-quota=/v2/keys/full/=1key"];
    let cluster = Cluster::start_with(3, Options::with_flags(&flags)).await;
    let ports = [0, 1, 2].map(|member| port_of(&cluster, member));
    let write = move |writer: usize| {
        let port = ports[writer % ports.len()];
        let post = |number: usize| {
            let ttl = if number.is_multiple_of(3) { "600" } else { "" };
            let response = call(port, &format!("POST /keys/queue{} value=1&ttl={ttl}", number % 2));
            assert_eq!(response.status, 201, "{}", response.body);
            let node = &body(&response)["node"];
            let key = node["key"].as_str().expect("a key");
            match writer % 4 {
                0 => assert_eq!(call(port, &format!("DELETE /keys{key}")).status, 200),
                1 => assert!(call(port, "POST /keys/full value=1").body.contains("quota of 1 key")),
                _ => {}
            }
            name_and_index(node)
        };
        (0..POSTS).map(post).collect::<Vec<_>>()
    };
    let write_all = move || {
        let writers: Vec<_> = (0..WRITERS).map(|writer| thread::spawn(move || write(writer))).collect();
        writers.into_iter().flat_map(|writer| writer.join().expect("the writer ends")).collect::<Vec<_>>()
    };
    let mut created = tokio::task::spawn_blocking(write_all).await.expect("all writers end");
    created.sort_unstable();
    assert!(created.is_sorted_by(|one, next| one.0 < next.0 && one.1 < next.1), "{created:?}");
    assert!(created.iter().all(|(name, index)| name <= index), "{created:?}");
}
