//! The storage quota. It compares the size of the store with the limit, and proposes the NOSPACE alarm.
//! `apply` owns the alarm itself.

use tonic::Status;

use crate::base::ids::MemberId;
use crate::client_error::ClientError;
use crate::pipeline::consensus::Handle;
use crate::state::alarm::Alarms;
use crate::state::command::Kind;
use crate::state::mvcc::Reader;
use crate::wire::etcdserverpb as pb;
use crate::wire::etcdserverpb::alarm_request::AlarmAction;

/// Checks requests against the storage quota. Cheap to clone.
#[derive(Clone)]
pub struct Quota {
    pub reader: Reader,
    pub consensus: Handle,
    pub alarms: Alarms,
    pub member: MemberId,
    /// Limit for the bytes of stored revisions; `None` without a quota.
    pub limit: Option<u64>,
}

impl Quota {
    /// Raises the NOSPACE alarm and rejects the request if `cost` more bytes would reach the quota. A request with a
    /// cost of 0, such as a deletion or a read, always passes.
    ///
    /// # Errors
    /// etcd's "database space exceeded".
    pub async fn check(&self, cost: u64) -> Result<(), Status> {
        let Some(limit) = self.limit.filter(|_| cost > 0) else {
            return Ok(());
        };
        if self.reader.sizes().in_use.saturating_add(cost) < limit {
            return Ok(());
        }
        if !self.alarms.is_active(pb::AlarmType::Nospace) {
            let raise = pb::AlarmRequest {
                action: AlarmAction::Activate.into(),
                member_id: self.member.0,
                alarm: pb::AlarmType::Nospace.into(),
            };
            if let Err(error) = self.consensus.propose(Kind::Alarm(raise).into()).await {
                tracing::warn!(%error, "cannot raise the NOSPACE alarm");
            }
        }
        Err(ClientError::NoSpace.into())
    }
}
