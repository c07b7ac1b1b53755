//! Shared by the tests of real processes: starting servers and programs, ports, requests.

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
