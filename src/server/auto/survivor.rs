//! `--continue-alone`: decides at a start whether the flag applies. It may stay set, and all members may have it.

use crate::cluster::auto::{self, Holding, PeerAnswer};
use crate::config::Config;
use crate::net::Tls;
use crate::server::Error;
use crate::server::open::{OpenedLog, OpenedStore};

/// Whether the code names this member and the present end of its log, and the majority is still missing.
///
/// # Errors
/// `DataDir`, `Log`.
pub(in crate::server) async fn continues_alone(
    config: &Config,
    log: &OpenedLog,
    opened: &OpenedStore,
    tls: &Tls,
) -> Result<bool, Error> {
    let Some(settings) = &config.member.auto else { return Ok(false) };
    let Some(given) = &settings.recovery_code else { return Ok(false) };
    let (cluster, own, applied) = (log.data_dir.cluster().0, log.data_dir.member(), opened.store.applied());
    let last = log.content.entries.last().map_or((0, 0), |entry| (entry.term, entry.index));
    if *given
        != auto::recovery_code(&config.name, cluster, own.0, last.max((applied.term.0, applied.index.0)))
    {
        tracing::info!(
            "--continue-alone has no effect: its code is for another member, or for an earlier state"
        );
        return Ok(false);
    }
    let others = log.others()?;
    let urls = others.iter().flat_map(|member| member.peer_urls.clone()).collect();
    let answers = auto::survey(&urls, settings.service.as_ref(), tls).await;
    let mut views = answers.iter().filter_map(PeerAnswer::view);
    let is_led = views.any(|view| view.cluster == cluster && view.is_confirmed());
    let members = opened.state.tables.members.now();
    let is_back = |id: &u64| {
        let is_it =
            |answer: &PeerAnswer| matches!(answer.holds(), Some(Holding::Member(view)) if view.own == *id);
        *id == own.0 || answers.iter().any(is_it)
    };
    let voters = members.voters();
    if is_led || voters.iter().filter(|id| is_back(id)).count() > voters.len() / 2 {
        tracing::warn!("--continue-alone has no effect, because a majority of the members is back");
        return Ok(false);
    }
    Ok(true)
}
