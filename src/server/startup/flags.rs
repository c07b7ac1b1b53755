//! The part of the configuration that the decision of a start depends on.

use crate::cluster::start::{FirstStart, ListedMember, StartFlags};
use crate::config::{Config, Url};

/// A learner that is silent for this many election timeouts makes room for another one.
const PATIENCE_ELECTIONS: u32 = 10;

pub(super) fn of(config: &Config) -> StartFlags {
    let member = &config.member;
    let mut founders: Vec<_> = member.initial.iter().cloned().map(ListedMember::from).collect();
    founders.sort_by(|one, other| one.name.cmp(&other.name));
    let fixed = StartFlags {
        name: config.name.clone(),
        urls: member.advertise_peer_urls.iter().map(Url::to_string).collect(),
        founders,
        token: member.token.clone(),
        fixed: Some(match (member.rejoins, member.joins) {
            (true, _) => FirstStart::Rejoin,
            (false, true) => FirstStart::Existing,
            (false, false) => FirstStart::New,
        }),
        takes_over: config.take_over,
        is_standby: member.is_standby,
        forces: member.force_new_cluster,
        needs_tls: config.listen.peer.iter().all(Url::is_secure),
        patience: config.raft.election_timeout * PATIENCE_ELECTIONS,
        ..StartFlags::default()
    };
    let Some(auto) = member.auto.clone() else { return fixed };
    StartFlags {
        // The list may still have the old address of a member that has moved.
        urls: if auto.contradiction.is_some() { fixed.urls.clone() } else { auto.urls },
        resume: auto.resume,
        service: auto.service.as_ref().map(Url::to_string),
        fixed: None,
        expects_data: member.features.restore.expects_data || member.features.restore.code.is_some(),
        accepts_restore: member.features.restore.code.is_some(),
        code: auto.recovery_code,
        contradiction: auto.contradiction,
        ..fixed
    }
}
