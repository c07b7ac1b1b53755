//! Helpers for the system tests: starting servers and tools, allocating ports, injecting faults and sending requests.

pub mod bad_disk;
pub mod binaries;
pub mod captured;
pub mod certificates;
pub mod directories;
pub mod http_client;
pub mod libraries;
pub mod limited;
pub mod not_serving;
pub mod peers;
#[path = "../support/ports.rs"]
pub mod ports;
pub mod proxy;
pub mod roaming;
pub mod scrape;
#[path = "../support/seeds.rs"]
pub mod seeds;
pub mod server;
pub mod small_disk;
pub mod transfers;
pub mod until;
