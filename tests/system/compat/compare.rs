//! The expected answers of Decklog, derived from those of etcd.

use crate::compat::differences;
use crate::compat::response::StepResponse;
use crate::compat::sequences::Step;

/// The two servers under comparison.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Comparison {
    /// Two etcd servers of one version, to test this test. All answers are equal.
    EtcdWithItself,
    /// etcd 3.5 and Decklog, which answers like etcd 3.7.
    EtcdWithDecklog,
}

impl Comparison {
    /// The expected answer to `step`: that of `etcd`, adapted to the known differences between the versions.
    pub fn expected(self, step: &Step, etcd: StepResponse) -> StepResponse {
        match self {
            Self::EtcdWithItself => etcd,
            Self::EtcdWithDecklog => differences::convert_to_37(step, etcd),
        }
    }
}
