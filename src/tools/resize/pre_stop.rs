//! The command that each pod of the Helm chart runs before it stops. It waits while the quorum needs the pod's member.
//!
//! Kubernetes continues a rollout although a lower pod has failed, and notices a dead node only after most of a minute.
//! The members come from the data directory, so that the answer needs neither a login nor a leader.
//!
//! A ready member is part of a quorum. It counts as needed until enough others say that they are ready, because the node
//! that has failed may also have run DNS. For the same reason, the own member is asked on loopback.
//!
//! A shutdown ends the wait: an uninstall within seconds, and scaling to no pods after a minute, if the cluster could spare
//! one. If a member has failed instead, the last pods may have been deleted by two rollouts, and they wait.

use std::ops::Range;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, UNIX_EPOCH};

use clap::Args;
use futures_util::future::join_all;
use tokio::time::{sleep, timeout};

use super::Error;
use super::hook::HookRefusal;
use super::pods::{PROBE_TIMEOUT, PodState, ReadyPods, has_address, probe, probe_url};
use crate::config::Url;
use crate::net::Tls;
use crate::net::tls::TlsArguments;
use crate::storage::datadir::{self, KnownMembers, Places};
use crate::tools::terminal;

/// The Service needs this long until it sends no more clients to a pod that stops. Pods that are deleted together
/// all begin within this time.
const DRAIN_TIME: Duration = Duration::from_secs(5);
/// In this period, DNS shows that they were all deleted. Earlier, it may still lack a pod that has just become ready.
const SHUTDOWN_TIME: Range<Duration> = Duration::from_secs(60)..Duration::from_secs(180);
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// A member that seems not to be needed stops after this many rounds in a row, because there may be an election.
const ELECTION_ROUNDS: u32 = 10;
/// Pods that are deleted together, or have waited, are spare at the same moment. They take turns, so that the later one
/// sees the earlier stop.
const TURN_TIME: Duration = Duration::from_secs(5);
/// A later answer counts as none, so that a member decides and stops within its turn.
const TURN_PROBE_TIMEOUT: Duration = Duration::from_secs(2);
/// `--stop-anyway` may precede the deletion by this time. In the wrong pod, it must not release a later stop.
const STOP_MARK_TIME: Duration = Duration::from_secs(120);

#[derive(Args)]
pub(super) struct PreStopArguments {
    /// In a pod of the Helm chart: let this pod stop although the quorum needs it.
    #[arg(long, conflicts_with_all = ["size", "clear"])]
    pub stop_anyway: bool,
    // The data directory of the pod that is about to stop.
    #[arg(long, hide = true, conflicts_with_all = ["size", "clear"])]
    pub chart_pre_stop: Option<PathBuf>,
    // Where that pod's member answers probes.
    #[arg(long, hide = true, default_value = "http://127.0.0.1:2381")]
    pub chart_own_probe: String,
}

#[derive(Debug, PartialEq, Eq)]
enum Need {
    /// The others are a majority, or there are none.
    Spare,
    Needed,
    NotInQuorum,
}

/// The result of one round.
struct Finding {
    need: Need,
    /// The URLs of the own member's probes, and of those of the members that are not ready.
    own: String,
    missing: Vec<String>,
    turn: Turn,
}

/// The recurring moment at which a member may stop. It follows the nodes' clocks, because pods begin to stop at any time.
#[derive(Clone, Copy)]
struct Turn {
    /// The number of members with a lower id.
    rank: usize,
    members: usize,
}

impl Turn {
    fn time_left(self, since_epoch: Duration) -> Duration {
        let [own, cycle] = [self.rank, self.members].map(|turns| turns as u128 * TURN_TIME.as_millis());
        Duration::from_millis(((cycle + own - since_epoch.as_millis() % cycle) % cycle) as u64)
    }
}

/// Ends the wait of `run`. A shorter grace period cannot, because the kubelet does not interrupt this command.
pub(super) fn allow_stop() -> Result<String, Error> {
    std::fs::write(stop_mark(), "")?;
    Ok("For the next two minutes, this pod may stop although the quorum needs it.\n".to_owned())
}

/// Whether `allow_stop` has run recently.
fn take_stop_mark() -> bool {
    let age = stop_mark().metadata().ok().and_then(|found| found.modified().ok()?.elapsed().ok());
    age.is_some_and(|age| age < STOP_MARK_TIME) && std::fs::remove_file(stop_mark()).is_ok()
}

/// Each pod has a temporary folder of its own.
fn stop_mark() -> PathBuf {
    std::env::temp_dir().join("decklog-stop-anyway")
}

pub(super) async fn run(data_dir: &Path, own_probe: &str, ready_pods: &ReadyPods) -> Result<String, Error> {
    let (tls, began) = (TlsArguments::default().load().map_err(HookRefusal::Tls)?, Instant::now());
    let (at_deletion, ()) =
        tokio::join!(find_need(data_dir, own_probe, &tls, PROBE_TIMEOUT), sleep(DRAIN_TIME));
    let (mut rounds_left, mut was_held) = (ELECTION_ROUNDS, false);
    while rounds_left > 0 && !take_stop_mark() {
        let Finding { need, own, missing, turn } = find_need(data_dir, own_probe, &tls, PROBE_TIMEOUT).await;
        // A deleted pod does not count as ready there.
        let are_all_deleted = ready_pods.exist().await == Some(false);
        // A member that was needed may only be in an election.
        if are_all_deleted && need == Need::NotInQuorum && !was_held && at_deletion.need != Need::Needed {
            break;
        }
        if need == Need::Spare {
            sleep(turn.time_left(UNIX_EPOCH.elapsed().unwrap_or_default())).await;
            if find_need(data_dir, own_probe, &tls, TURN_PROBE_TIMEOUT).await.need == Need::Spare {
                break;
            }
            rounds_left = ELECTION_ROUNDS;
            continue;
        }
        let may_be_shutdown = at_deletion.need == Need::Spare && SHUTDOWN_TIME.contains(&began.elapsed());
        let is_shutdown =
            are_all_deleted && (may_be_shutdown && are_gone(&missing).await || are_gone(&[own]).await);
        let may_end = need == Need::NotInQuorum || is_shutdown;
        rounds_left = if may_end { rounds_left - 1 } else { ELECTION_ROUNDS };
        if !may_end && !std::mem::replace(&mut was_held, true) {
            terminal::print("Waiting: the quorum may need this member.\n");
        }
        sleep(PROBE_INTERVAL).await;
    }
    Ok("This member may stop.\n".to_owned())
}

/// Whether DNS knows none of these members. A pod that has failed or is deleted keeps its name, until it is removed or the
/// chart is uninstalled.
async fn are_gone(urls: &[String]) -> bool {
    let is_gone = async |url: &String| match Url::parse(url) {
        Ok(url) => has_address(&format!("{}.", url.host())).await == Some(false),
        Err(_unknown) => false,
    };
    !join_all(urls.iter().map(is_gone)).await.contains(&false)
}

async fn find_need(data_dir: &Path, own_probe: &str, tls: &Tls, limit: Duration) -> Finding {
    let Some((own, others, rank)) = probe_urls(data_dir) else {
        return Finding {
            need: need_for(probe(own_probe, tls).await == PodState::Ready, None),
            own: String::new(),
            missing: Vec::new(),
            turn: Turn { rank: 0, members: 1 },
        };
    };
    let turn = Turn { rank, members: others.len() + 1 };
    // Flags may have moved the probes away from loopback.
    let urls = [own_probe, &own].into_iter().chain(others.iter().map(String::as_str));
    let ask = |url| async move { timeout(limit, probe(url, tls)).await.unwrap_or(PodState::Silent) };
    let states = join_all(urls.map(ask)).await;
    let (own_states, states) = states.split_at(2);
    let missing = others.into_iter().zip(states).filter(|(_, state)| **state != PodState::Ready);
    let missing = missing.map(|(url, _)| url).collect();
    Finding { need: need_for(own_states.contains(&PodState::Ready), Some(states)), own, missing, turn }
}

/// Those of the own member and of the others, and the own rank. `None` if the directory does not tell who they are.
fn probe_urls(data_dir: &Path) -> Option<(String, Vec<String>, usize)> {
    let identity = datadir::identity(data_dir).ok()?;
    let known = KnownMembers::of(&Places::of(data_dir, None).home).ok()?;
    let members = known.members().unwrap_or(identity.members);
    let urls = members.iter().map(|member| member.peer_urls.iter().find_map(|url| probe_url(url).ok()));
    let mut urls: Vec<String> = urls.map(Option::unwrap_or_default).collect();
    let own = members.iter().position(|member| member.id == identity.member);
    let rank = members.iter().filter(|member| member.id < identity.member).count();
    Some((own.map(|own| urls.remove(own)).unwrap_or_default(), urls, rank))
}

/// A learner counts as a voter that is down, which can only prolong the wait. Two members need each other: the chart has
/// them while a third one is replaced.
fn need_for(is_ready: bool, others: Option<&[PodState]>) -> Need {
    let can_spare_one = |others: &[PodState]| {
        let ready = others.iter().filter(|state| **state == PodState::Ready).count();
        others.is_empty() || 2 * ready > others.len() + 1
    };
    if others.is_some_and(can_spare_one) {
        Need::Spare
    } else if is_ready {
        Need::Needed
    } else {
        Need::NotInQuorum
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn turns_never_meet_whenever_the_pods_begin() {
        let starts =
            || (0..40_000).step_by(250).map(|offset| Duration::from_millis(1_800_000_000_000 + offset));
        for members in 1..=7 {
            let stops =
                |rank| starts().map(move |start| (start, start + Turn { rank, members }.time_left(start)));
            for rank in 0..members {
                for (start, stop) in stops(rank) {
                    assert!(stop < start + TURN_TIME * members as u32, "{rank} of {members} misses a turn");
                    let mut others = (0..rank).flat_map(stops);
                    assert!(
                        others.all(|(_, other)| other.abs_diff(stop) >= TURN_TIME),
                        "{rank} of {members}"
                    );
                }
            }
        }
    }

    #[test]
    fn a_member_is_needed_until_enough_others_are_ready() {
        for (pods, need_for_first) in [
            ("+", Need::Spare),
            ("++", Need::Needed),
            ("+++", Need::Spare),
            ("-++", Need::Spare),
            ("++-", Need::Needed),
            ("+--", Need::Needed),
            ("-+-", Need::NotInQuorum),
            ("---", Need::NotInQuorum),
            ("++++-", Need::Spare),
            ("+-+-+", Need::Needed),
        ] {
            let state = |pod| if pod == '+' { PodState::Ready } else { PodState::Down };
            let states: Vec<_> = pods.chars().map(state).collect();
            assert_eq!(need_for(states[0] == PodState::Ready, Some(&states[1..])), need_for_first, "{pods}");
        }
    }

    #[test]
    fn unknown_members_are_no_majority() {
        assert_eq!(need_for(true, None), Need::Needed);
        assert_eq!(need_for(false, None), Need::NotInQuorum);
    }
}
