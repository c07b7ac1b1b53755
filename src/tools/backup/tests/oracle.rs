//! Restores random moments of the simulated backup, and compares them with the models of the clusters.

use std::collections::BTreeMap;

use bytes::Bytes;
use prost::Message;
use rand::Rng;

use super::cluster::ModelState;
use super::world::{BOOT_TIME, Day, KEEP, SECOND, SimWorld};
use crate::backup::{Archive, Replay};
use crate::tools::backup::OpenBackup;
use crate::tools::backup::choice::{self, WantedMoment};
use crate::tools::backup::findings::BackupFinding;
use crate::tools::backup::verify::TimelineCheck;
use crate::wire::KeyValue;

const RESTORES_PER_TIMELINE: usize = 12;
/// A quiet cluster shows that it lives once a minute. A step of the simulation adds to that.
const MAX_DELAY: i64 = 80 * SECOND;

#[derive(Debug, Default)]
pub(super) struct Outcomes {
    pub right: usize,
    /// By the name of the error.
    pub refused: BTreeMap<String, usize>,
}

fn open(world: &SimWorld, archive: Archive) -> OpenBackup {
    let timelines = archive.catalog().expect("the target works");
    OpenBackup {
        summary: archive.summary(&timelines).expect("the target works"),
        timelines,
        archive,
        founders: 0,
        only: None,
        now: world.now(),
    }
}

pub(super) fn check(world: &mut SimWorld, outcomes: &mut Outcomes) {
    for archive in world.archives() {
        let mut backup = open(world, archive);
        for place in 0..backup.timelines.len() {
            let (timeline, has_key) = (&backup.timelines[place], backup.archive.key_id().is_some());
            // The other way to read it could only refuse.
            if timeline.spans.iter().all(|span| span.bases[0].key.is_some() != has_key) {
                continue;
            }
            let number = timeline.number;
            backup.only = Some(number);
            check_verify(world, &backup, place);
            for _ in 0..RESTORES_PER_TIMELINE {
                let wanted = choose(world, &backup, place);
                match restore(world, &backup, wanted) {
                    Ok(()) => outcomes.right += 1,
                    Err(error) => {
                        assert!(world.day == Day::Bad, "{wanted:?} of timeline {number} is refused: {error}");
                        let name =
                            format!("{error:?}").chars().take_while(char::is_ascii_alphabetic).collect();
                        *outcomes.refused.entry(name).or_default() += 1;
                    }
                }
            }
        }
        backup.only = None;
        check_without_timeline(world, &backup);
    }
}

/// After the faults have ended, the backup has the present state of each cluster.
pub(super) fn check_healed(world: &SimWorld) {
    let [archive, _] = world.archives();
    let mut backup = open(world, archive);
    for (place, cluster) in world.clusters.iter().enumerate() {
        backup.only = world.bucket.lock().timelines_of(place).pop();
        let (replay, _) = WantedMoment::Newest.find(&backup).expect("the backup has healed");
        assert_same(&backup, &replay, cluster.present());
        assert_eq!(replay.rows().count(), cluster.present().leases);
    }
}

/// On good days, it is a moment that the backup must have.
fn choose(world: &mut SimWorld, backup: &OpenBackup, place: usize) -> WantedMoment {
    let (now, timeline) = (world.now(), &backup.timelines[place]);
    let cluster = world.bucket.lock().timelines[&timeline.number].cluster;
    let kept = now - KEEP.as_secs().cast_signed() * SECOND;
    let range = match world.day {
        Day::Good if timeline.first == 1 => timeline.spans[0].start().time..=now - MAX_DELAY,
        Day::Good => kept..=now - MAX_DELAY,
        Day::Bad => (kept - MAX_DELAY).max(BOOT_TIME)..=now,
    };
    if range.is_empty() {
        return WantedMoment::Newest;
    }
    let (history, time) = (&world.clusters[cluster].history, world.random.random_range(range.clone()));
    let state = state_at(history, time);
    // A timeline that a wrong clock began has no right time to compare with.
    let is_first = world.bucket.lock().timelines_of(cluster)[0] == timeline.number;
    match world.random.random_range(0..4) {
        0 | 1 if is_first => WantedMoment::Time(time),
        2 if is_first && range.contains(&(state.since - 1)) => {
            WantedMoment::Time(state.since - world.random.random_range(0..=1))
        }
        _ => WantedMoment::Revision(state.revision),
    }
}

fn state_at(history: &[ModelState], time: i64) -> &ModelState {
    &history[history.partition_point(|state| state.since <= time) - 1]
}

fn restore(world: &SimWorld, backup: &OpenBackup, wanted: WantedMoment) -> Result<(), choice::Error> {
    let (replay, _) = wanted.find(backup)?;
    let history = &world.clusters[world.bucket.lock().timelines[&replay.base.timeline].cluster].history;
    let with_revision =
        |revision| history.iter().find(|state| state.revision == revision).expect("a revision");
    let expected = match wanted {
        WantedMoment::Time(time) => state_at(history, time),
        WantedMoment::Revision(revision) => with_revision(revision),
        WantedMoment::Newest | WantedMoment::Point(_) => with_revision(replay.moment.revision),
    };
    assert_eq!(replay.moment.revision, expected.revision, "{wanted:?} gives {:?}", replay.moment);
    assert_same(backup, &replay, expected);
    if let WantedMoment::Time(_) = wanted {
        assert_eq!(replay.rows().count(), expected.leases, "the leases at {wanted:?}");
    }
    Ok(())
}

fn assert_same(backup: &OpenBackup, replay: &Replay, expected: &ModelState) {
    let mut pairs: BTreeMap<Bytes, Bytes> = BTreeMap::new();
    let read = backup.archive.pairs(replay, &|_| true, &mut |change| {
        let pair = KeyValue::decode(change.pair).expect("the pair is valid");
        pairs.insert(pair.key, pair.value);
        Ok(())
    });
    read.expect("the objects were read before");
    assert!(pairs == expected.pairs, "{:?} differs from revision {}", replay.moment, expected.revision);
}

/// `verify` succeeds only if a restore does, and always on good days.
fn check_verify(world: &SimWorld, backup: &OpenBackup, place: usize) {
    let lines = parking_lot::Mutex::new(Vec::new());
    let say = |finding: BackupFinding<'_>| lines.lock().push(finding.to_string());
    let faults = TimelineCheck::run(backup, &backup.timelines[place], &say).expect("the target works").faults;
    assert!(faults == 0 || world.day == Day::Bad, "{lines:#?}");
    assert!(!lines.lock().iter().any(|line| line.contains("do not match the hash")), "{lines:#?}");
    if faults == 0 {
        let restored = restore(world, backup, WantedMoment::Newest);
        assert!(restored.is_ok(), "{restored:?} after {lines:#?}");
    }
}

/// A restore chooses a timeline by itself only if no other cluster in the backup had data at that time.
fn check_without_timeline(world: &mut SimWorld, backup: &OpenBackup) {
    let is_several = |wanted: WantedMoment| matches!(wanted.find(backup), Err(choice::Error::Several(_)));
    assert_eq!(is_several(WantedMoment::Newest), backup.timelines.len() > 1);
    let time = world.random.random_range(BOOT_TIME..BOOT_TIME + 100 * SECOND).min(world.now());
    let Ok((replay, _)) = WantedMoment::Time(time).find(backup) else { return };
    let bucket = world.bucket.lock();
    for timeline in backup.timelines.iter().filter(|timeline| timeline.number != replay.base.timeline) {
        let history = &world.clusters[bucket.timelines[&timeline.number].cluster].history;
        assert_eq!(state_at(history, time).revision, 1, "timeline {} is passed over", timeline.number);
    }
}
