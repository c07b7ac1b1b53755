//! Helpers for clusters whose members are started one by one.

use std::path::Path;

use crate::support::ports::free_port;
use crate::support::server::{Launch, Server, decklog_program};
use crate::support::until::until;

/// Prepares the members of a new cluster without starting them. Each has its own metrics port.
pub fn new_members<const COUNT: usize>(binary: &Path, names: [&str; COUNT]) -> [Launch; COUNT] {
    let mut launches = names.map(|_| Launch::new(binary, &[]));
    let urls: Vec<String> = names
        .iter()
        .zip(&launches)
        .map(|(name, launch)| format!("{name}=http://127.0.0.1:{}", launch.peer_port))
        .collect();
    for (name, launch) in names.iter().zip(&mut launches) {
        launch.more_flags = vec![
            format!("--name={name}"),
            format!("--initial-cluster={}", urls.join(",")),
            format!("--listen-metrics-urls=http://127.0.0.1:{}", free_port()),
        ];
    }
    launches
}

/// The port of the metrics URL that `new_members` has set.
pub fn metrics_port(launch: &Launch) -> u16 {
    let port = launch.more_flags.iter().find_map(|flag| flag.strip_prefix("--listen-metrics-urls="));
    port.and_then(|url| url.rsplit(':').next()?.parse().ok()).expect("the member has a metrics URL")
}

/// Starts a cluster of Decklog, and waits until all members serve.
pub async fn start_cluster<const COUNT: usize>(names: [&str; COUNT]) -> [Server; COUNT] {
    let mut servers = new_members(decklog_program(), names).map(Server::spawn);
    for server in &mut servers {
        server.wait_until_it_serves().await;
    }
    servers
}

/// Waits until the member's log output contains `text`.
pub async fn wait_for_log(launch: &Launch, text: &str) {
    until(text, async || launch.log().contains(text)).await;
}
