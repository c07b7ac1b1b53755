//! Logs which alarms are raised and which are over, with the size of the store and the quota. Each member logs the
//! alarms of all members.

use crate::state::alarm::Alarms;
use crate::state::mvcc::Reader;
use crate::wire::etcdserverpb::{AlarmMember, AlarmType};

/// The active alarms, and those already logged.
pub struct AlarmLog {
    alarms: Alarms,
    reader: Reader,
    /// `None` for no quota.
    quota_bytes: Option<u64>,
    logged: Vec<AlarmMember>,
}

impl AlarmLog {
    /// No alarm is logged yet.
    pub fn new(alarms: Alarms, reader: Reader, quota_bytes: Option<u64>) -> Self {
        Self { alarms, reader, quota_bytes, logged: Vec::new() }
    }

    /// Logs what has changed since the last call.
    pub fn log_changes(&mut self) {
        let active = self.alarms.list(AlarmType::None);
        let before = std::mem::replace(&mut self.logged, active.clone());
        for raised in active.iter().filter(|alarm| !before.contains(alarm)) {
            tracing::warn!(
                alarm = raised.alarm().as_str_name(),
                member = %format!("{:x}", raised.member_id),
                bytes_in_use = self.reader.sizes().in_use,
                quota_bytes = self.quota_bytes,
                "an alarm is active"
            );
        }
        for cleared in before.iter().filter(|alarm| !active.contains(alarm)) {
            let member = format!("{:x}", cleared.member_id);
            tracing::info!(alarm = cleared.alarm().as_str_name(), member, "an alarm is no longer active");
        }
    }
}
