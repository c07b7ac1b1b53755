//! The backup of the simulation. Each history writes a timeline, and founders ask the real choice.

use rand::Rng;

use super::World;
use super::replica::{LoggedCommand, Truth};
use crate::backup::{
    BackupSummary, Moment, RestoreChoice, RestorePoint, TimelineEnd, TimelineOrigin, TimelineSummary,
};
use crate::cluster::start::inputs::{BackupContent, BackupEnd};

#[derive(Default)]
pub(super) struct SimulatedBackup {
    summary: BackupSummary,
    /// For each timeline, its history and its writes.
    contents: Vec<(Truth, Vec<usize>)>,
    /// `--accept-restore` of production.
    pub code: Option<String>,
}

impl World {
    fn backup_of(&self, host: usize) -> Option<&SimulatedBackup> {
        self.backup.as_ref().filter(|_| self.hosts[host].guest.is_none_or(|guest| guest.uses_backup))
    }

    /// Saves the committed state of a leader, most of the time.
    pub fn save(&mut self, host: usize) {
        if self.backup_of(host).is_none() || self.random.random_ratio(1, 4) {
            return;
        }
        let (Some(backup), Some(own)) = (&mut self.backup, &self.hosts[host].volume.data) else { return };
        let (writes, timelines): (Vec<_>, _) = (own.writes().collect(), &mut backup.summary.timelines);
        let time = self.now.try_into().expect("a short run");
        let end = Moment { index: writes.len() as u64, revision: own.revision, time, ..Moment::default() };
        let place =
            backup.contents.iter().position(|(truth, _)| truth.line == own.truth.line).unwrap_or_else(|| {
                let (founders, replaces) =
                    (self.hosts[host].guest.is_some().into(), own.truth.replaces.clone());
                timelines.push(TimelineSummary {
                    number: timelines.len() as u64 + 1,
                    cluster: Some(own.cluster),
                    origin: Some(TimelineOrigin { founders, replaces, ..TimelineOrigin::default() }),
                    ..TimelineSummary::default()
                });
                backup.contents.push((own.truth.clone(), Vec::new()));
                timelines.len() - 1
            });
        let timeline = &mut timelines[place];
        timeline.extent = Some((timeline.extent.map_or(end, |(first, _)| first), end));
        (timeline.restorable, timeline.last_segment) = (Some(end), timeline.last_segment + 1);
        backup.contents[place].1 = writes;
    }

    /// The timelines that a force replaces.
    pub fn timelines_of(&self, host: usize) -> Vec<TimelineEnd> {
        let (Some(backup), Some(own)) = (self.backup_of(host), &self.hosts[host].volume.data) else {
            return Vec::new();
        };
        let ends = backup.summary.ends().into_iter().zip(&backup.contents);
        let own_end = ends.filter(|(_, (truth, _))| truth.line == own.truth.line).map(|(end, _)| end);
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
        let Some(backup) = self.backup_of(host) else { return BackupContent::Nothing };
        let is_guest = self.hosts[host].guest.is_some();
        let code = backup.code.as_deref().filter(|_| !is_guest);
        match backup.summary.choose(is_guest.into(), code) {
            RestoreChoice::Nothing => BackupContent::Nothing,
            RestoreChoice::Point(point) => {
                let is_of_guest = backup.contents[point.timeline as usize - 1].0.is_of_guest;
                let has_own = backup.contents.iter().any(|(truth, _)| !truth.is_of_guest);
                let is_unasked = !is_guest && backup.summary.accepted(code).is_none();
                assert!(!(is_unasked && is_of_guest && has_own), "production restores a drill");
                BackupContent::Point(point.to_string())
            }
            RestoreChoice::Doubt { candidates, .. } => {
                let codes = candidates.iter().map(|it| format!("--accept-restore={};", it.code));
                BackupContent::Obstacle(codes.collect())
            }
        }
    }

    /// The first entries of a founder.
    pub fn restore(&mut self, host: usize, point: Option<&str>) -> Vec<LoggedCommand> {
        let Some(point) = point.map(|text| text.parse::<RestorePoint>().expect("a point")) else {
            return Vec::new();
        };
        self.count("restores", host);
        let backup = self.backup.as_mut().expect("a point is in a backup");
        backup.summary.restored = backup.summary.restored.max(point.raised);
        let ((source, writes), replaces) =
            (backup.contents[point.timeline as usize - 1].clone(), backup.summary.ends());
        let truth = &mut self.data(host).truth;
        truth.replaces = replaces;
        if !truth.is_of_guest && !source.is_of_guest {
            truth.era = source.era;
        }
        writes
            .into_iter()
            .take(point.index as usize)
            .map(LoggedCommand::Write)
            .chain([LoggedCommand::Raise(point.raised)])
            .collect()
    }
}
