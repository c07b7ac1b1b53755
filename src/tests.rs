//! Random tests that span several layers. `model` compares the parts of one member with naive models. `cluster`
//! simulates whole clusters with the same models, and is in this crate because it drives the private turn of the loop.

mod cluster;
mod coverage;
pub(crate) mod golden;
mod model;
#[path = "../tests/support/seeds.rs"]
pub(crate) mod seeds;
mod support;
