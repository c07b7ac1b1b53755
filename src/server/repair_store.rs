//! Repairs a member that has lost its store, but still has its WAL, term and vote. Before it takes part in raft, the
//! member fetches a snapshot from a peer, and its WAL then continues after that snapshot.
//!
//! A crash at any point is safe. The snapshot takes effect only once the WAL refers to it, and the next startup
//! finishes or repeats the repair.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use super::Error;
use super::open::{OpenedLog, OpenedStore, snapshot_importer};
use crate::base::ids::MemberId;
use crate::cluster::peers::{self, FetchError, KnownCluster, SnapshotFetch};
use crate::config::InitialMember;
use crate::net::Tls;
use crate::pipeline::consensus::{self, NeededSnapshot};
use crate::state::snapshot::{self, Importer, ReceivedSnapshot};
use crate::storage;

const FIRST_PAUSE: Duration = Duration::from_millis(100);
const MAX_PAUSE: Duration = Duration::from_secs(2);

/// The ID and the peer URLs of another member.
type PeerAddress = (MemberId, Vec<String>);

/// Opens the store, or replaces it if it is lost. Not used under `--initial-cluster-state=auto`. While no replacement
/// is available, a corrupt store is kept, and opening it is retried.
///
/// # Errors
/// See `Error`.
pub async fn open_or_replace_store(log: &mut OpenedLog, tls: &Tls) -> Result<OpenedStore, Error> {
    let mut logged = String::new();
    loop {
        let started = Instant::now();
        let lost = match log.open_replaceable_store().await {
            Err(lost) if lost.is_lost_store() => lost,
            opened => return opened,
        };
        // Opening the store may read all its values, so pause for at least as long as the attempt took, to let the disk
        // rest.
        let (cause, pause) = (lost.to_string(), started.elapsed().max(MAX_PAUSE));
        let Some(reason) = reason_to_keep_store(log, lost.store_is_empty(), tls).await? else {
            set_store_aside(log, &cause, lost.store_is_empty())?;
            fetch_store(log, tls).await?;
            return log.open_store_when_unlocked().await;
        };
        if reason != logged {
            tracing::error!(cause, reason, "keeping the corrupt store");
            logged = reason;
        }
        tokio::time::sleep(pause).await;
    }
}

/// Returns why a corrupt store must be kept, or `None` if it may be replaced. A transient fault may hit most members at
/// once, and all copies would be lost if each discarded its store. The store is therefore kept until the WAL alone can
/// rebuild it, or a peer offers a snapshot.
///
/// # Errors
/// `Removed`, `DataDir`, `Log`.
pub async fn reason_to_keep_store(
    log: &mut OpenedLog,
    is_empty: bool,
    tls: &Tls,
) -> Result<Option<String>, Error> {
    let Some(request) = snapshot_request(log).filter(|_| !is_empty) else { return Ok(None) };
    let sources: Vec<PeerAddress> = log.other_members()?.iter().map(to_peer_address).collect();
    let mut failed = Vec::new();
    for (id, urls) in current_members(&request, &sources, tls).await? {
        for url in urls {
            match request.try_source(id, &url, tls).await {
                Ok(()) => return Ok(None),
                Err(FetchError::Removed) => return Err(Error::Removed(request.member)),
                Err(error) => failed.push(error.to_string()),
            }
        }
    }
    Ok(Some(format!(
        "no other member can provide a snapshot yet: {}. Start the other members. If none has intact data, \
         see docs/disasters.md",
        failed.join("; ")
    )))
}

/// Returns the request for the snapshot that the WAL needs, or `None` if the WAL alone can rebuild the store.
fn snapshot_request(log: &OpenedLog) -> Option<SnapshotFetch> {
    let NeededSnapshot { at_least, confirmed } = consensus::needed_snapshot(&log.content)?;
    let (cluster, member) = (log.data_dir.cluster(), log.data_dir.member());
    Some(SnapshotFetch { cluster, member, incarnation: log.data_dir.incarnation(), at_least, confirmed })
}

/// Moves the files of the lost store aside, unless it is empty, and logs the loss.
///
/// # Errors
/// `DataDir`.
pub fn set_store_aside(log: &OpenedLog, lost: &str, is_empty: bool) -> Result<(), Error> {
    let aside = if is_empty { None } else { log.data_dir.set_store_aside()? };
    let kept = aside.map_or_else(|| "nothing was left".to_owned(), |path| path.display().to_string());
    tracing::error!(lost, kept, "the store is lost; fetching a snapshot from another member");
    Ok(())
}

/// Fetches and installs a snapshot from a peer, retrying until one provides it. Does nothing if the WAL needs no
/// snapshot.
///
/// # Errors
/// `Removed`; disk errors; a WAL that contradicts the snapshot.
pub async fn fetch_store(log: &mut OpenedLog, tls: &Tls) -> Result<(), Error> {
    let Some(request) = snapshot_request(log) else {
        return Ok(());
    };
    // On a full disk, repairing the WAL makes space by deleting the segments retained for lagging members.
    log.wal.repair().map_err(Error::from_wal)?;
    let importer = snapshot_importer(&log.data_dir)?;
    let sources: Vec<PeerAddress> = log.other_members()?.iter().map(to_peer_address).collect();
    let (mut logged, mut pause) = (String::new(), FIRST_PAUSE);
    loop {
        match fetch_from_any(&request, &sources, &importer, tls).await? {
            Ok(received) => return install_snapshot(log, received),
            Err(reason) if reason != logged => {
                tracing::warn!(why = %reason, "no other member can provide a snapshot yet; retrying. If none ever can, run decklog rescue");
                logged = reason;
            }
            Err(_already_logged) => {}
        }
        tokio::time::sleep(pause).await;
        pause = (pause * 2).min(MAX_PAUSE);
    }
}

fn to_peer_address(member: &InitialMember) -> PeerAddress {
    (member.id, member.peer_urls.iter().map(ToString::to_string).collect())
}

/// Requests a snapshot from each peer, at each of its URLs, until one succeeds. The inner error explains why all of
/// them failed, and the outer error is fatal.
async fn fetch_from_any(
    request: &SnapshotFetch,
    remembered: &[PeerAddress],
    importer: &Importer,
    tls: &Tls,
) -> Result<Result<ReceivedSnapshot, String>, Error> {
    let mut failed = BTreeSet::new();
    for (id, urls) in current_members(request, remembered, tls).await? {
        for url in urls {
            match request.fetch(id, &url, (importer, tls)).await {
                Ok(received) => return Ok(Ok(received)),
                Err(FetchError::Removed) => return Err(Error::Removed(request.member)),
                Err(FetchError::Store(snapshot::Error::Store(fault))) if is_local_fault(&fault) => {
                    return Err(Error::Store(fault));
                }
                Err(error) => drop(failed.insert(error.to_string())),
            }
        }
    }
    Ok(Err(failed.into_iter().collect::<Vec<_>>().join("; ")))
}

/// Returns whether the fault lies in this member's disk, rather than in the received data.
fn is_local_fault(fault: &storage::Error) -> bool {
    !matches!(fault, storage::Error::Damaged { .. })
}

/// Returns the other members, as listed by the first `remembered` member that responds. If none responds for this
/// cluster, returns `remembered`.
async fn current_members(
    request: &SnapshotFetch,
    remembered: &[PeerAddress],
    tls: &Tls,
) -> Result<Vec<PeerAddress>, Error> {
    let urls: Vec<String> = remembered.iter().flat_map(|(_, urls)| urls.clone()).collect();
    let known = match peers::ask_members(&urls, tls).await {
        Ok(known) if known.id == request.cluster => known,
        _ => return Ok(remembered.to_vec()),
    };
    let KnownCluster { mut members, removed, .. } = known;
    if removed.contains(&request.member) {
        return Err(Error::Removed(request.member));
    }
    // A standby (a permanent learner) is the last choice as a snapshot source, because it may be distant, and the
    // voters do not check its data.
    members.sort_by_key(|member| member.is_standby());
    let sources = members.into_iter().filter(|member| member.id != request.member.0);
    Ok(sources.map(|member| (MemberId(member.id), member.peer_ur_ls)).collect())
}

fn install_snapshot(log: &mut OpenedLog, received: ReceivedSnapshot) -> Result<(), Error> {
    let position = received.position();
    consensus::restart_after(&mut log.wal, &mut log.content, position, || received.keep_files())
        .map_err(Error::from_wal)?;
    received.store_swap.staged_store.activate()?;
    tracing::info!(index = position.index.0, "restored the lost store from another member's snapshot");
    Ok(())
}
