//! The simulated backup. Each cluster history writes its own timeline (a separate sequence of revisions in the backup),
//! and initial members choose a restore point with the real code.

use rand::RngExt;

use super::World;
use super::replica::{GroundTruth, LoggedCommand};
use crate::backup::{
    BackupSummary, RestoreChoice, RestorePoint, RestoreTarget, TimelineEnd, TimelineOrigin, TimelineSummary,
};
use crate::cluster::start::inputs::{BackupContent, BackupEnd};

#[derive(Default)]
pub(super) struct SimulatedBackup {
    summary: BackupSummary,
    /// For each timeline (one cluster history's part of the backup), which history wrote it and the writes that it
    /// contains.
    contents: Vec<(GroundTruth, Vec<usize>)>,
    /// The production cluster's `--accept-restore` code.
    pub code: Option<String>,
}

impl World {
    fn backup_of(&self, host: usize) -> Option<&SimulatedBackup> {
        self.backup.as_ref().filter(|_| self.hosts[host].foreign.is_none_or(|foreign| foreign.uses_backup))
    }

    /// Saves a leader's committed state to the backup. One call in four is skipped, so that the backup can lag.
    pub fn save(&mut self, host: usize) {
        if self.backup_of(host).is_none() || self.random.random_ratio(1, 4) {
            return;
        }
        let (Some(backup), Some(own)) = (&mut self.backup, &self.hosts[host].volume.data) else { return };
        let (writes, timelines): (Vec<_>, _) = (own.writes().collect(), &mut backup.summary.timelines);
        let time = self.now.try_into().expect("a short run");
        let end = RestorePoint {
            index: writes.len() as u64,
            revision: own.revision,
            time,
            ..RestorePoint::default()
        };
        let index =
            backup.contents.iter().position(|(truth, _)| truth.history == own.truth.history).unwrap_or_else(
                || {
                    let (configured_id, replaces) =
                        (self.hosts[host].foreign.is_some().into(), own.truth.replaces.clone());
                    timelines.push(TimelineSummary {
                        number: timelines.len() as u64 + 1,
                        cluster: Some(own.cluster),
                        origin: Some(TimelineOrigin {
                            initial_cluster_hash: configured_id,
                            replaces,
                            ..TimelineOrigin::default()
                        }),
                        ..TimelineSummary::default()
                    });
                    backup.contents.push((own.truth.clone(), Vec::new()));
                    timelines.len() - 1
                },
            );
        let timeline = &mut timelines[index];
        timeline.extent = Some((timeline.extent.map_or(end, |(first, _)| first), end));
        (timeline.restorable, timeline.last_segment) = (Some(end), timeline.last_segment + 1);
        backup.contents[index].1 = writes;
    }

    /// Returns the ends of the backup timelines (per-history sequences of revisions) that a forced recovery on this
    /// host supersedes.
    pub fn timelines_of(&self, host: usize) -> Vec<TimelineEnd> {
        let (Some(backup), Some(own)) = (self.backup_of(host), &self.hosts[host].volume.data) else {
            return Vec::new();
        };
        let ends = backup.summary.timeline_ends().into_iter().zip(&backup.contents);
        let own_end = ends.filter(|(_, (truth, _))| truth.history == own.truth.history).map(|(end, _)| end);
        own_end.chain(own.truth.replaces.iter().copied()).collect()
    }

    pub fn backup_end(&self, host: usize) -> BackupEnd {
        let cluster = self.hosts[host].volume.data.as_ref().map(|own| own.cluster);
        let timelines = self.backup_of(host).into_iter().flat_map(|backup| &backup.summary.timelines);
        let own = timelines.filter(|it| it.cluster == cluster);
        BackupEnd {
            revision: own.clone().filter_map(|it| Some(it.extent?.1.revision)).max().unwrap_or(0),
            segments: own.map(|it| it.last_segment).sum(),
            read_at: self.clock(host),
        }
    }

    pub fn read_backup(&self, host: usize) -> BackupContent {
        let Some(backup) = self.backup_of(host) else { return BackupContent::Empty };
        let is_foreign = self.hosts[host].foreign.is_some();
        let code = backup.code.as_deref().filter(|_| !is_foreign);
        match backup.summary.choose(is_foreign.into(), code) {
            RestoreChoice::Nothing => BackupContent::Empty,
            RestoreChoice::Target(point) => {
                let is_foreign_backup = backup.contents[point.timeline as usize - 1].0.is_foreign;
                let has_own = backup.contents.iter().any(|(truth, _)| !truth.is_foreign);
                let is_unasked = !is_foreign && backup.summary.accepted_target(code).is_none();
                assert!(!(is_unasked && is_foreign_backup && has_own), "production restores a drill");
                BackupContent::Restorable(point.to_string())
            }
            RestoreChoice::Doubt { candidates, .. } => {
                let codes = candidates.iter().map(|it| format!("--accept-restore={};", it.code));
                BackupContent::Blocked(codes.collect())
            }
        }
    }

    /// Restores `point`, and returns the first log entries of the initial member on `host`. Empty without a restore
    /// point.
    pub fn restore(&mut self, host: usize, point: Option<&str>) -> Vec<LoggedCommand> {
        let Some(point) = point.map(|text| text.parse::<RestoreTarget>().expect("a point")) else {
            return Vec::new();
        };
        self.count("restores", host);
        let backup = self.backup.as_mut().expect("a point is in a backup");
        backup.summary.restored_revision = backup.summary.restored_revision.max(point.start_revision);
        let ((source, writes), replaces) =
            (backup.contents[point.timeline as usize - 1].clone(), backup.summary.timeline_ends());
        let truth = &mut self.data(host).truth;
        truth.replaces = replaces;
        if !truth.is_foreign && !source.is_foreign {
            truth.epoch = source.epoch;
        }
        writes
            .into_iter()
            .take(point.index as usize)
            .map(LoggedCommand::Write)
            .chain([LoggedCommand::RaiseRevision(point.start_revision)])
            .collect()
    }
}
