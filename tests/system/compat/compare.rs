//! Derives the responses that are expected from Decklog from those of etcd.

use crate::compat::differences;
use crate::compat::response::StepResponse;
use crate::compat::sequences::Step;

/// The two servers under comparison.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Comparison {
    /// Two etcd servers of the same version, which verifies the test harness. All responses must be equal.
    EtcdWithItself,
    /// etcd 3.5 and Decklog, which responds like etcd 3.7.
    EtcdWithDecklog,
}

impl Comparison {
    /// Returns the expected response to `step`: etcd's response, adjusted for the known differences between versions.
    pub fn expected(self, step: &Step, etcd: StepResponse) -> StepResponse {
        match self {
            Self::EtcdWithItself => etcd,
            Self::EtcdWithDecklog => differences::convert_to_37(step, etcd),
        }
    }
}
