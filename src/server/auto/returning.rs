//! Asks the other members before a member with data starts.

use std::collections::BTreeSet;
use std::time::Duration;

use super::{MAX_PAUSE, known_members};
use crate::cluster::auto::{self, AutoStatus, ReturnVerdict, WaitLog};
use crate::config::Config;
use crate::net::Tls;
use crate::server::Error;
use crate::storage::datadir::MemberIdentity;

/// Silent members delay the start by this time.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);

/// Whether the member still belongs to its cluster, as far as the others tell. Waits while another cluster has its place.
///
/// # Errors
/// `DataDir`.
pub(super) async fn is_still_member(
    config: &Config,
    identity: &MemberIdentity,
    status: &AutoStatus,
    tls: &Tls,
) -> Result<bool, Error> {
    let others = known_members(config, identity)?.into_iter().filter(|member| member.id != identity.member);
    let urls: BTreeSet<String> = others.flat_map(|member| member.peer_urls).collect();
    let (mut log, mut timeout) = (WaitLog::default(), ANSWER_TIMEOUT);
    loop {
        let answers = auto::survey_within(timeout, &urls, None, tls).await;
        let verdict = auto::judge_return(identity.cluster.0, identity.member.0, &answers);
        let ReturnVerdict::Wait(reason) = verdict else {
            status.end_wait();
            return Ok(verdict == ReturnVerdict::Start);
        };
        log.note(&reason);
        status.wait_because(&reason);
        // One slow answer of the other cluster must not end the wait.
        timeout = ANSWER_TIMEOUT * 5;
        tokio::time::sleep(MAX_PAUSE).await;
    }
}
