//! Tests HTTP/2 flow control for snapshots between members. The window must be large enough for a member with high
//! latency, and the data that it lets queue up on a slow link must not abort the transfer.

use crate::cluster::members::{Cluster, Options};
use crate::cluster::membership::{add_despite_elections, retry_while_unhealthy};
use crate::cluster::network::Link;
use crate::http2;
use crate::support::server::{Server, decklog_program};

const LITTLE_MEMORY: &str = "--memory-limit=256MiB";

/// The window of a stream, as the server's first frame announces it.
fn stream_window_bytes(port: u16) -> u32 {
    const INITIAL_WINDOW_SIZE: [u8; 2] = [0, 4];
    let mut connection = http2::connect(port);
    let (kind, settings) = http2::read_frame(&mut connection).expect("the server speaks HTTP/2");
    assert_eq!(kind, http2::SETTINGS);
    let window = settings.chunks(6).find_map(|setting| setting.strip_prefix(&INITIAL_WINDOW_SIZE));
    u32::from_be_bytes(window.expect("the server sets the window").try_into().expect("four bytes"))
}

/// Regression test: a member with little memory received only 32 KiB of a snapshot per round trip.
#[tokio::test]
async fn little_memory_shrinks_only_the_window_of_clients() {
    let server = Server::start(decklog_program(), &[LITTLE_MEMORY]).await;
    assert_eq!(stream_window_bytes(server.launch.client_port), 32 << 10);
    assert_eq!(stream_window_bytes(server.launch.peer_port), 1 << 20);
}

/// A whole window takes seven seconds on this link, and the sender's pings wait behind it.
#[tokio::test]
async fn a_snapshot_crosses_a_slow_link_on_the_first_attempt() {
    let mut cluster = Cluster::start_with(1, Options::with_flags(&[LITTLE_MEMORY])).await;
    for key in ["one", "two"] {
        cluster.put_at(0, key, vec![b'v'; 1 << 20]).await;
    }
    let (member, url) = cluster.prepare_member().await;
    cluster.network.set(0, member, Link { bytes_per_second: 150_000, ..Link::default() });
    retry_while_unhealthy(async || add_despite_elections(&cluster, 0, &url, true).await).await;
    cluster.launch(member).await;
    cluster.wait_for_log(member, "installed a received snapshot").await;
    assert!(!cluster.log(0).contains("failed to send a snapshot"), "{}", cluster.log(0));
}
