//! Reads the flags and feature gates of the corruption checks, in which members compare hashes of their data.

use std::time::Duration;

use super::Error;
use super::values::Values;
use crate::base::go_syntax::parse_bool;

const GATES: &str = "feature-gates";

/// When members compare their data to detect corruption.
#[derive(Clone, Copy, Debug)]
pub struct CorruptionConfig {
    pub at_start: bool,
    /// The interval between the leader's checks of all data. Zero disables these checks.
    pub interval: Duration,
    pub after_compactions: bool,
    /// How often the leader checks for a new compaction whose hashes it can compare.
    pub compaction_interval: Duration,
}

pub(super) fn build(values: &mut Values) -> Result<CorruptionConfig, Error> {
    let (mut at_start, mut after_compactions, mut all_alpha) = (None, None, None);
    let gates = values.text(GATES).to_owned();
    for gate in gates.split(',').filter(|gate| !gate.trim().is_empty()) {
        let (name, value) = gate.split_once('=').unwrap_or((gate, ""));
        let name = name.trim();
        let is_on = match name {
            "InitialCorruptCheck" => &mut at_start,
            "CompactHashCheck" => &mut after_compactions,
            "AllAlpha" => &mut all_alpha,
            _ => {
                values.warnings.push(format!(
                    "the feature gate {name:?} has no effect: Decklog supports only InitialCorruptCheck and \
                     CompactHashCheck"
                ));
                continue;
            }
        };
        let invalid = || values.invalid(GATES, format!("use {name}=true or {name}=false"));
        *is_on = Some(parse_bool(value.trim()).ok_or_else(invalid)?);
    }
    let flag = "compact-hash-check-time";
    let compaction_interval = values.duration(flag);
    if compaction_interval.is_zero() {
        return Err(Error::NotPositive { setting: values.setting(flag), value: "0s".to_owned() });
    }
    Ok(CorruptionConfig {
        at_start: at_start.or(all_alpha).unwrap_or(false),
        interval: values.duration("corrupt-check-time"),
        // Unlike in etcd, `CompactHashCheck` is enabled by default.
        after_compactions: after_compactions.or(all_alpha).unwrap_or(true),
        compaction_interval,
    })
}
