//! Restores random restore points from the simulated backup, and compares the results with the clusters' reference
//! models.

use std::collections::BTreeMap;

use bytes::Bytes;
use prost::Message;
use rand::RngExt;

use super::cluster::ModelState;
use super::world::{BOOT_TIME, RETENTION, SECOND, Scenario, SimWorld};
use crate::backup::{Archive, Replay};
use crate::tools::backup::OpenBackup;
use crate::tools::backup::choice::{self, PointSelector};
use crate::tools::backup::findings::BackupFinding;
use crate::tools::backup::verify::TimelineCheck;
use crate::wire::KeyValue;

const RESTORES_PER_TIMELINE: usize = 12;
/// How far the backup may lag the true time. An idle cluster writes an empty segment once a minute, and the
/// simulation's step size adds to that.
const MAX_DELAY: i64 = 80 * SECOND;

#[derive(Debug, Default)]
pub(super) struct Outcomes {
    pub correct: usize,
    /// Number of refused restores, by the name of the error variant.
    pub refused: BTreeMap<String, usize>,
}

fn open(world: &SimWorld, archive: Archive) -> OpenBackup {
    let timelines = archive.catalog().expect("the target works");
    OpenBackup {
        summary: archive.summary(&timelines).expect("the target works"),
        timelines,
        archive,
        initial_cluster_hash: 0,
        selected_timeline: None,
        now: world.now(),
    }
}

pub(super) fn check(world: &mut SimWorld, outcomes: &mut Outcomes) {
    for archive in world.archives() {
        let mut backup = open(world, archive);
        for index in 0..backup.timelines.len() {
            let (timeline, has_key) = (&backup.timelines[index], backup.archive.key_id().is_some());
            // Skip a timeline whose encryption does not match this archive's keys, because every restore would be
            // refused.
            if timeline.spans.iter().all(|span| span.full_backups[0].key.is_some() != has_key) {
                continue;
            }
            let number = timeline.number;
            backup.selected_timeline = Some(number);
            check_verify(world, &backup, index);
            for _ in 0..RESTORES_PER_TIMELINE {
                let selector = choose(world, &backup, index);
                match restore(world, &backup, selector) {
                    Ok(()) => outcomes.correct += 1,
                    Err(error) => {
                        assert!(
                            world.scenario == Scenario::Faulty,
                            "{selector:?} of timeline {number} is refused: {error}"
                        );
                        let name =
                            format!("{error:?}").chars().take_while(char::is_ascii_alphabetic).collect();
                        *outcomes.refused.entry(name).or_default() += 1;
                    }
                }
            }
        }
        backup.selected_timeline = None;
        check_without_timeline(world, &backup);
    }
}

/// Checks that, once all faults have been repaired, the backup restores the latest state of each cluster.
pub(super) fn check_healed(world: &SimWorld) {
    let [archive, _] = world.archives();
    let mut backup = open(world, archive);
    for (index, cluster) in world.clusters.iter().enumerate() {
        backup.selected_timeline = world.bucket.lock().timelines_of(index).pop();
        let (replay, _) = PointSelector::Latest.find(&backup).expect("the backup has healed");
        assert_same(&backup, &replay, cluster.latest_state());
        assert_eq!(replay.rows().count(), cluster.latest_state().leases);
    }
}

/// Selects a random restore point in the timeline at `index`. In runs without faults, it is one that the backup must
/// contain.
fn choose(world: &mut SimWorld, backup: &OpenBackup, index: usize) -> PointSelector {
    let (now, timeline) = (world.now(), &backup.timelines[index]);
    let cluster = world.bucket.lock().timelines[&timeline.number].cluster;
    let retained_since = now - RETENTION.as_secs().cast_signed() * SECOND;
    let range = match world.scenario {
        Scenario::FaultFree if timeline.first_segment == 1 => {
            timeline.spans[0].start().time..=now - MAX_DELAY
        }
        Scenario::FaultFree => retained_since..=now - MAX_DELAY,
        Scenario::Faulty => (retained_since - MAX_DELAY).max(BOOT_TIME)..=now,
    };
    if range.is_empty() {
        return PointSelector::Latest;
    }
    let (history, time) = (&world.clusters[cluster].history, world.random.random_range(range.clone()));
    let state = state_at(history, time);
    // Select by time only in a cluster's first timeline. A later one may have been started with a wrong clock, and then
    // has no correct time to compare with.
    let is_first = world.bucket.lock().timelines_of(cluster)[0] == timeline.number;
    match world.random.random_range(0..4) {
        0 | 1 if is_first => PointSelector::Time(time),
        2 if is_first && range.contains(&(state.since - 1)) => {
            PointSelector::Time(state.since - world.random.random_range(0..=1))
        }
        _ => PointSelector::Revision(state.revision),
    }
}

fn state_at(history: &[ModelState], time: i64) -> &ModelState {
    &history[history.partition_point(|state| state.since <= time) - 1]
}

fn restore(world: &SimWorld, backup: &OpenBackup, selector: PointSelector) -> Result<(), choice::Error> {
    let (replay, _) = selector.find(backup)?;
    let history =
        &world.clusters[world.bucket.lock().timelines[&replay.full_backup.timeline].cluster].history;
    let with_revision =
        |revision| history.iter().find(|state| state.revision == revision).expect("a revision");
    let expected = match selector {
        PointSelector::Time(time) => state_at(history, time),
        PointSelector::Revision(revision) => with_revision(revision),
        PointSelector::Latest | PointSelector::Target(_) => with_revision(replay.point.revision),
    };
    assert_eq!(replay.point.revision, expected.revision, "{selector:?} gives {:?}", replay.point);
    assert_same(backup, &replay, expected);
    if let PointSelector::Time(_) = selector {
        assert_eq!(replay.rows().count(), expected.leases, "the leases at {selector:?}");
    }
    Ok(())
}

fn assert_same(backup: &OpenBackup, replay: &Replay, expected: &ModelState) {
    let mut pairs: BTreeMap<Bytes, Bytes> = BTreeMap::new();
    let read = backup.archive.read_pairs(replay, &|_| true, &mut |change| {
        let pair = KeyValue::decode(change.pair).expect("the pair is valid");
        pairs.insert(pair.key, pair.value);
        Ok(())
    });
    read.expect("the objects were read before");
    assert!(pairs == expected.pairs, "{:?} differs from revision {}", replay.point, expected.revision);
}

/// Checks that `decklog backup verify` succeeds only if a restore does, and that it always succeeds in runs without
/// faults.
fn check_verify(world: &SimWorld, backup: &OpenBackup, index: usize) {
    let lines = parking_lot::Mutex::new(Vec::new());
    let emit = |finding: BackupFinding<'_>| lines.lock().push(finding.to_string());
    let check = TimelineCheck::run(backup, &backup.timelines[index], &emit).expect("the target works");
    let has_passed = check.faults == 0 && !check.has_key_mismatch;
    assert!(has_passed || world.scenario == Scenario::Faulty, "{lines:#?}");
    assert!(!lines.lock().iter().any(|line| line.contains("do not match the hash")), "{lines:#?}");
    if has_passed {
        let restored = restore(world, backup, PointSelector::Latest);
        assert!(restored.is_ok(), "{restored:?} after {lines:#?}");
    }
}

/// Checks that a restore without `--timeline` picks a timeline only if no other cluster in the backup had data at the
/// requested time.
fn check_without_timeline(world: &mut SimWorld, backup: &OpenBackup) {
    let is_several =
        |selector: PointSelector| matches!(selector.find(backup), Err(choice::Error::SeveralTimelines(_)));
    assert_eq!(is_several(PointSelector::Latest), backup.timelines.len() > 1);
    let time = world.random.random_range(BOOT_TIME..BOOT_TIME + 100 * SECOND).min(world.now());
    let Ok((replay, _)) = PointSelector::Time(time).find(backup) else { return };
    let bucket = world.bucket.lock();
    for timeline in backup.timelines.iter().filter(|timeline| timeline.number != replay.full_backup.timeline)
    {
        let history = &world.clusters[bucket.timelines[&timeline.number].cluster].history;
        assert_eq!(state_at(history, time).revision, 1, "timeline {} is passed over", timeline.number);
    }
}
