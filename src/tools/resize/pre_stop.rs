//! The command that each pod of the Helm chart runs before it stops. It holds up a rollout that would cost the quorum.
//!
//! Kubernetes restarts a pod when all higher ones are ready, even if a lower one has failed meanwhile. Only in that state
//! does a pod wait. The highest one never does, so pods that are deleted together do not wait for each other.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::{sleep, timeout};

use super::Error;
use super::hook::HookRefusal;
use super::pods::{PodState, probe, probe_url};
use crate::net::Tls;
use crate::net::client::ConnectionArguments;
use crate::net::tls::TlsArguments;
use crate::state::members::size::number_of;
use crate::tools::terminal;
use crate::wire::size::GetSizeRequest;

/// The Service needs this long until it sends no more clients to a pod that stops.
const DRAIN_TIME: Duration = Duration::from_secs(3);
const LIST_TIMEOUT: Duration = Duration::from_secs(10);
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// A pod that has waited stops after this many harmless rounds in a row, because one may be due to an election.
const HARMLESS_ROUNDS: u32 = 5;

/// The URLs of the voters' probes, by the numbers of their pods, and the position of this pod among them.
struct Voters {
    probes: Vec<String>,
    own: usize,
}

pub(super) async fn run(own_probe: &str, connection: &ConnectionArguments) -> Result<String, Error> {
    let tls = TlsArguments::default().load().map_err(HookRefusal::Tls)?;
    let listing = timeout(LIST_TIMEOUT, voters(own_probe, connection, &tls));
    let (listed, ()) = tokio::join!(listing, sleep(DRAIN_TIME));
    let Some(Voters { probes, own }) = listed.unwrap_or(Ok(None))? else {
        return Ok("This member does not serve, so it may stop.\n".to_owned());
    };
    let mut rounds_left = 1;
    loop {
        let states = join_all(probes.iter().map(|url| probe(url, &tls))).await;
        rounds_left = if must_wait(&states, own) { HARMLESS_ROUNDS } else { rounds_left - 1 };
        if rounds_left == 0 {
            return Ok("This member may stop.\n".to_owned());
        }
        sleep(PROBE_INTERVAL).await;
    }
}

/// `None` unless this member is a ready voter.
async fn voters(
    own_probe: &str,
    connection: &ConnectionArguments,
    tls: &Tls,
) -> Result<Option<Voters>, Error> {
    if probe(own_probe, tls).await != PodState::Ready {
        return Ok(None);
    }
    let answer = connection.client(terminal::ask_password).await?.call(GetSizeRequest {}).await?;
    let voters = answer.members.iter().filter(|member| !member.is_learner);
    let voters: BTreeMap<_, _> =
        voters.map(|voter| ((number_of(&voter.name), voter.id), &voter.peer_ur_ls)).collect();
    let own = answer.header.and_then(|header| voters.keys().position(|(_, id)| *id == header.member_id));
    let probes =
        voters.values().map(|urls| urls.iter().find_map(|url| probe_url(url).ok()).unwrap_or_default());
    Ok(own.map(|own| Voters { probes: probes.collect(), own }))
}

fn must_wait(states: &[PodState], own: usize) -> bool {
    let is_ready = |state: &PodState| *state == PodState::Ready;
    let ready = states.iter().filter(|state| is_ready(state)).count();
    let is_its_turn = own + 1 < states.len() && states[own..].iter().all(is_ready);
    is_its_turn && ready < states.len() && ready == states.len() / 2 + 1
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_needed_pod_in_a_rollout_waits() {
        let none: &[usize] = &[];
        let cases = [
            ("+", none),
            ("++", none),
            ("+++", none),
            ("-++", &[1]),
            ("+-+", none),
            ("++-", none),
            ("-++++", none),
            ("--+++", &[2, 3]),
            ("-+-++", &[3]),
        ];
        for (pods, waiting) in cases {
            let states: Vec<_> =
                pods.chars().map(|pod| if pod == '+' { PodState::Ready } else { PodState::Down }).collect();
            let found: Vec<_> = (0..states.len()).filter(|own| must_wait(&states, *own)).collect();
            assert_eq!(found, waiting, "{pods}");
        }
    }
}
