//! Randomized tests that span several layers. `model` compares the components of one member with naive reference
//! models. `cluster` simulates whole clusters and checks them against the same models. These tests are inside the crate
//! because they use private APIs, such as running a single iteration of the consensus loop.

mod cluster;
mod coverage;
pub(crate) mod golden;
mod model;
#[path = "../tests/support/seeds.rs"]
pub(crate) mod seeds;
pub(crate) mod support;
