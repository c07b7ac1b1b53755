//! The command that each pod of the Helm chart runs before it stops. It waits while the quorum needs the pod's member.
//!
//! Kubernetes continues a rollout although a lower pod has failed, and notices a dead node only after most of a minute.
//! The members come from the data directory, so that the answer needs neither a login nor a leader.

use std::path::Path;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::sleep;

use super::Error;
use super::hook::HookRefusal;
use super::pods::{PodState, ReadyPods, probe, probe_url};
use crate::net::Tls;
use crate::net::tls::TlsArguments;
use crate::storage::datadir::{self, KnownMembers, Places};

/// The Service needs this long until it sends no more clients to a pod that stops.
const DRAIN_TIME: Duration = Duration::from_secs(3);
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// A member that serves no quorum stops after this many rounds in a row, because it may be in an election.
const ELECTION_ROUNDS: u32 = 10;

#[derive(Debug, PartialEq, Eq)]
enum Need {
    /// The others are a majority, or could never be one.
    Spare,
    Needed,
    NotInQuorum,
}

pub(super) async fn run(data_dir: &Path, ready_pods: &ReadyPods) -> Result<String, Error> {
    let tls = TlsArguments::default().load().map_err(HookRefusal::Tls)?;
    sleep(DRAIN_TIME).await;
    let mut rounds_left = ELECTION_ROUNDS;
    while rounds_left > 0 {
        rounds_left = match find_need(data_dir, &tls).await {
            None | Some(Need::Spare) => break,
            Some(Need::Needed) => ELECTION_ROUNDS,
            Some(Need::NotInQuorum) => rounds_left - 1,
        };
        // A deleted pod does not count as ready there. So pods that are all deleted do not wait for each other.
        if ready_pods.exist().await == Some(false) {
            break;
        }
        sleep(PROBE_INTERVAL).await;
    }
    Ok("This member may stop.\n".to_owned())
}

/// `None` if the directory has no member that could start.
async fn find_need(data_dir: &Path, tls: &Tls) -> Option<Need> {
    let identity = datadir::identity(data_dir).ok()?;
    let known = KnownMembers::of(&Places::of(data_dir, None).home).ok()?;
    let members = known.members().unwrap_or(identity.members);
    let own = members.iter().position(|member| member.id == identity.member)?;
    let urls = members.iter().map(|member| member.peer_urls.iter().find_map(|url| probe_url(url).ok()));
    let urls: Vec<String> = urls.map(Option::unwrap_or_default).collect();
    Some(need_for(own, &join_all(urls.iter().map(|url| probe(url, tls))).await))
}

/// A learner counts as a voter that is down, which can only prolong the wait.
fn need_for(own: usize, states: &[PodState]) -> Need {
    let is_ready = states[own] == PodState::Ready;
    let ready_others =
        states.iter().filter(|state| **state == PodState::Ready).count() - usize::from(is_ready);
    if states.len() < 3 || ready_others > states.len() / 2 {
        Need::Spare
    } else if is_ready && ready_others > 0 {
        Need::Needed
    } else {
        Need::NotInQuorum
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_bare_majority_needs_its_members() {
        for (pods, need_for_first) in [
            ("+", Need::Spare),
            ("++", Need::Spare),
            ("+++", Need::Spare),
            ("-++", Need::Spare),
            ("++-", Need::Needed),
            ("-+-", Need::NotInQuorum),
            ("---", Need::NotInQuorum),
            ("++++-", Need::Spare),
            ("+-+-+", Need::Needed),
        ] {
            let state = |pod| if pod == '+' { PodState::Ready } else { PodState::Silent };
            assert_eq!(need_for(0, &pods.chars().map(state).collect::<Vec<_>>()), need_for_first, "{pods}");
        }
    }
}
