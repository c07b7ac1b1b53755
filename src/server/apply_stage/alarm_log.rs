//! Logs when alarms are raised or cleared. A raised alarm is logged with the store's size and the quota. Each member
//! logs the alarms of all members.

use crate::state::alarm::Alarms;
use crate::state::mvcc::Reader;
use crate::wire::etcdserverpb::{AlarmMember, AlarmType};

/// Compares the active alarms with those already logged, and logs the differences.
pub struct AlarmLog {
    alarms: Alarms,
    reader: Reader,
    /// The storage quota, or `None` if there is none.
    quota_bytes: Option<u64>,
    logged: Vec<AlarmMember>,
}

impl AlarmLog {
    /// Creates a logger whose first `log_changes` call reports all active alarms.
    pub fn new(alarms: Alarms, reader: Reader, quota_bytes: Option<u64>) -> Self {
        Self { alarms, reader, quota_bytes, logged: Vec::new() }
    }

    /// Logs the alarms that were raised or cleared since the last call.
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
