//! Extracts from the configuration the flags that the startup decision depends on.

use crate::cluster::start::{FixedClusterState, ListedMember, StartFlags};
use crate::config::{Config, Url};

/// A learner that is unresponsive for this many election timeouts is removed if another member is waiting to join.
const GRACE_ELECTION_TIMEOUTS: u32 = 10;

pub(super) fn of(config: &Config) -> StartFlags {
    let member = &config.member;
    let mut initial_members: Vec<_> = member.initial.iter().cloned().map(ListedMember::from).collect();
    initial_members.sort_by(|one, other| one.name.cmp(&other.name));
    let common = StartFlags {
        name: config.name.clone(),
        urls: member.advertise_peer_urls.iter().map(Url::to_string).collect(),
        initial_members,
        token: member.token.clone(),
        fixed_state: Some(match (member.rejoins, member.joins) {
            (true, _) => FixedClusterState::Rejoin,
            (false, true) => FixedClusterState::Existing,
            (false, false) => FixedClusterState::New,
        }),
        takes_over: config.take_over,
        is_standby: member.is_standby,
        force_new_cluster: member.force_new_cluster,
        needs_tls: config.listen.peer.iter().all(Url::is_secure),
        grace_period: config.raft.election_timeout * GRACE_ELECTION_TIMEOUTS,
        ..StartFlags::default()
    };
    let Some(auto) = member.auto.clone() else { return common };
    StartFlags {
        // `--initial-cluster` may still list the old address of a member that has moved. The advertised URLs then
        // apply.
        urls: if auto.url_mismatch.is_some() { common.urls.clone() } else { auto.urls },
        resume_code: auto.resume,
        service: auto.service.as_ref().map(Url::to_string),
        fixed_state: None,
        expects_data: config.restore.expects_data || config.restore.code.is_some(),
        accepts_restore: config.restore.code.is_some(),
        recovery_code: auto.recovery_code,
        url_mismatch: auto.url_mismatch,
        ..common
    }
}
