//! The choice of what to restore, for `decklog restore` and for founders. It uses no clock, disk or network.
//!
//! The newest timeline is taken only if it is whole, and has replaced every other one. Otherwise an operator accepts a
//! point by its code. A code depends on the ends of all timelines, so it covers only the losses that were shown.

use aws_lc_rs::digest::{SHA256, digest};
use serde::{Deserialize, Serialize};

use super::{MAX_KNOWN_REVISION, REVISION_STEP, RestorePoint, RestoreTarget, describe_point};
use crate::base::hex::hex;

/// A candidate is raised by this much more if a timeline has unknown revisions. That is above 500 restores.
const UNKNOWN_REVISION_BUMP: i64 = 1000 * REVISION_STEP;

/// All that the choice knows of a backup.
#[derive(Clone, Debug, Default)]
pub(crate) struct BackupSummary {
    /// From the oldest.
    pub timelines: Vec<TimelineSummary>,
    /// The highest revision at which founders have begun, or 0. They note it before they serve.
    pub restored_revision: i64,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct TimelineSummary {
    pub number: u64,
    pub cluster: Option<u64>,
    /// The number of its newest segment. It grows while the cluster runs, even without writes.
    pub last_segment: u64,
    /// The number of segments at its end that cannot be read.
    pub unread_segments: u64,
    /// The first and the last moment. `None` if nothing can be read.
    pub extent: Option<(RestorePoint, RestorePoint)>,
    /// The newest moment that can be restored.
    pub restorable: Option<RestorePoint>,
    /// Why that moment is not its end.
    pub defect: Option<String>,
    /// `None` if an earlier release has written to it.
    pub origin: Option<TimelineOrigin>,
}

/// How a timeline began. Each segment repeats it, so it outlasts pruning.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct TimelineOrigin {
    /// The hash of the token and the peer URLs in the flags. A drill has another one than production.
    #[serde(rename = "founders")]
    pub initial_cluster_hash: u64,
    /// The timelines whose place it took, by a restore or a forced start. A cluster that began empty has none.
    pub replaces: Vec<TimelineEnd>,
    /// Whether a copied data directory began it.
    #[serde(rename = "is_of_copy")]
    pub is_from_copy: bool,
}

/// How far a timeline had come when another one replaced it.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct TimelineEnd {
    pub timeline: u64,
    pub cluster: Option<u64>,
    pub segment: u64,
}

#[derive(Clone, Debug)]
pub(crate) enum RestoreChoice {
    Nothing,
    Target(RestoreTarget),
    Doubt { reasons: Vec<String>, candidates: Vec<RestoreCandidate> },
}

#[derive(Clone, Debug)]
pub(crate) struct RestoreCandidate {
    pub target: RestoreTarget,
    /// The value of `--accept-restore`.
    pub code: String,
}

impl BackupSummary {
    /// `founders` is that of the cluster to be made, as in `TimelineOrigin`. `code` is the operator's word.
    pub fn choose(&self, initial_cluster_hash: u64, code: Option<&str>) -> RestoreChoice {
        if let Some(target) = self.accepted_target(code) {
            return RestoreChoice::Target(target);
        }
        let (mut reasons, mut candidates) = (self.doubts(initial_cluster_hash), self.candidates());
        // The code no longer fits the backup. If a timeline has reached its raised revision, it was used, and is just
        // left in the flags. Otherwise the operator still wants that point, and must not get the newest one instead.
        let max_saved_revision =
            self.timelines.iter().filter_map(|it| Some(it.extent?.1.revision)).max().unwrap_or(0);
        if let Some(wanted) =
            code.and_then(target_in_code).filter(|target| target.start_revision > max_saved_revision)
        {
            reasons.push(
                "the code in --accept-restore does not match the current state of the backup".to_owned(),
            );
            let is_earlier = |it: &RestoreCandidate| {
                it.target.timeline == wanted.timeline
                    && (wanted.index, wanted.revision) < (it.target.index, it.target.revision)
            };
            if let Some(later) = candidates.iter().find(|it| is_earlier(it)) {
                let start_revision = later.target.start_revision.max(wanted.start_revision);
                candidates.insert(0, self.candidate(RestoreTarget { start_revision, ..wanted }));
            }
        }
        match candidates.last() {
            _ if !reasons.is_empty() => RestoreChoice::Doubt { reasons, candidates },
            Some(newest) => RestoreChoice::Target(newest.target),
            None => RestoreChoice::Nothing,
        }
    }

    /// The point of a code, if the backup has not changed since the code was shown.
    pub fn accepted_target(&self, code: Option<&str>) -> Option<RestoreTarget> {
        target_in_code(code?).filter(|target| Some(self.candidate(*target).code.as_str()) == code)
    }

    /// The newest point of each timeline that has one.
    fn candidates(&self) -> Vec<RestoreCandidate> {
        let targets = self
            .timelines
            .iter()
            .filter_map(|timeline| Some(self.restore_target(timeline.number, &timeline.restorable?)));
        targets.map(|target| self.candidate(target.bumped(self.unknown_revision_bump()))).collect()
    }

    pub fn candidate(&self, target: RestoreTarget) -> RestoreCandidate {
        RestoreCandidate { target, code: format!("{target}:{}", self.fingerprint(&target.to_string())) }
    }

    /// Eight digits that tie a text to the content of the backup. An idle cluster does not change them.
    pub fn fingerprint(&self, subject: &str) -> String {
        let mut text = format!("{subject} {}", self.restored_revision);
        for timeline in &self.timelines {
            let RestorePoint { index, term, revision, .. } = timeline.extent.unwrap_or_default().1;
            let (cluster, unread) = (timeline.cluster.unwrap_or(0), timeline.unread_segments);
            text += &format!(" {} {cluster} {index} {term} {revision} {unread}", timeline.number);
        }
        hex(&digest(&SHA256, text.as_bytes()).as_ref()[..4])
    }

    /// The point of a new cluster that begins with this moment.
    pub fn restore_target(&self, timeline: u64, point: &RestorePoint) -> RestoreTarget {
        let RestorePoint { index, revision, .. } = *point;
        RestoreTarget { timeline, index, revision, start_revision: self.start_revision_above(revision) }
    }

    /// A revision far above this one and all known ones. The rounding gives all members the same number, even if the
    /// old cluster still writes.
    pub fn start_revision_above(&self, revision: i64) -> i64 {
        (self.highest_revision().max(revision).min(MAX_KNOWN_REVISION) / REVISION_STEP + 2) * REVISION_STEP
    }

    /// A timeline that cannot be read, and may have higher revisions than all others.
    pub fn unknown_timeline(&self) -> Option<u64> {
        let is_replaced = |old: &TimelineSummary| {
            self.timelines.iter().any(|new| new.replaced_end(old) == Some(old.last_segment))
        };
        self.timelines
            .iter()
            .find(|timeline| timeline.extent.is_none() && !is_replaced(timeline))
            .map(|timeline| timeline.number)
    }

    /// The addition to a raised revision where no operator can name one.
    pub fn unknown_revision_bump(&self) -> i64 {
        self.unknown_timeline().map_or(0, |_| UNKNOWN_REVISION_BUMP)
    }

    /// The timelines that a restore replaces.
    pub fn timeline_ends(&self) -> Vec<TimelineEnd> {
        let end = |timeline: &TimelineSummary| TimelineEnd {
            timeline: timeline.number,
            cluster: timeline.cluster,
            segment: timeline.last_segment,
        };
        self.timelines.iter().map(end).collect()
    }

    /// Describes the writes in the backup that a point lacks. Without a point, these are all.
    pub fn describe_losses(&self, target: Option<RestoreTarget>) -> String {
        let restored =
            self.timelines.iter().find(|it| target.is_some_and(|target| target.timeline == it.number));
        let losses = self.timelines.iter().filter_map(|timeline| {
            let number = timeline.number;
            let end = match (timeline.extent, timeline.unread_segments) {
                (None, _) => "its unknown end".to_owned(),
                (Some((_, end)), 0) => describe_point(&end),
                (Some((_, end)), _) => format!("its unknown end, beyond {}", describe_point(&end)),
            };
            let Some(target) = target.filter(|target| target.timeline == number) else {
                let is_replaced = restored.is_some_and(|restored| restored.doubt_about(timeline).is_none());
                return (!is_replaced)
                    .then(|| format!("the writes that only timeline {number} has, up to {end}"));
            };
            let is_end =
                |(_, end): (_, RestorePoint)| (end.index, end.revision) == (target.index, target.revision);
            (timeline.defect.is_some() || !timeline.extent.is_some_and(is_end))
                .then(|| format!("the later writes of timeline {number}, up to {end}"))
        });
        let losses: Vec<String> = losses.collect();
        if losses.is_empty() { "no backed-up writes".to_owned() } else { losses.join(", and ") }
    }

    /// The reasons against taking the newest timeline for the last state of the cluster of these founders.
    fn timeline_conflicts(&self, initial_cluster_hash: u64) -> Vec<String> {
        let Some((newest, earlier)) = self.timelines.split_last() else { return Vec::new() };
        let hash_of = |it: &TimelineSummary| it.origin.as_ref().map(|origin| origin.initial_cluster_hash);
        let reasons = earlier.iter().filter_map(|old| {
            // A drill restores from production, and so claims to replace it. Normally production's next segment
            // disproves that. If production was lost before it wrote one, only the founders tell the two apart.
            let is_other_cluster =
                hash_of(newest).is_some_and(|it| it != initial_cluster_hash && Some(it) != hash_of(old));
            let why = newest
                .doubt_about(old)
                .or(is_other_cluster.then_some("may have different initial members than"))?;
            Some(format!("timeline {} {why} timeline {}", newest.number, old.number))
        });
        reasons.collect()
    }

    fn doubts(&self, initial_cluster_hash: u64) -> Vec<String> {
        let mut reasons = self.timeline_conflicts(initial_cluster_hash);
        if let Some(newest) = self
            .timelines
            .last()
            .filter(|timeline| timeline.defect.is_some() || timeline.restorable.is_none())
        {
            let why = newest.defect.as_deref().unwrap_or("it has no full backup");
            reasons.push(format!("timeline {} cannot be restored up to its end: {why}", newest.number));
        }
        reasons
    }

    fn highest_revision(&self) -> i64 {
        self.timelines
            .iter()
            .filter_map(|timeline| Some(timeline.extent?.1.revision))
            .fold(self.restored_revision, i64::max)
    }
}

impl TimelineSummary {
    /// `None` if this timeline took the place of an old one, which has not continued since.
    fn doubt_about(&self, old: &Self) -> Option<&'static str> {
        let has_continued = match (&self.origin, self.extent, old.extent) {
            (Some(_), ..) => self.replaced_end(old).map(|segment| segment != old.last_segment),
            // Timelines of earlier releases have no origin. A jump of the revision then shows that a restore began it.
            (None, Some((first, _)), Some((_, end))) => (first.revision.saturating_sub(end.revision)
                >= REVISION_STEP / 2)
                .then_some(end.time > first.time),
            (None, ..) => None,
        };
        match has_continued {
            Some(false) => None,
            Some(true) => Some("began before the end of"),
            None => Some("is not known to descend from"),
        }
    }

    fn replaced_end(&self, old: &Self) -> Option<u64> {
        let refers_to_old = |end: &&TimelineEnd| {
            end.timeline == old.number && end.cluster.zip(old.cluster).is_none_or(|(one, other)| one == other)
        };
        self.origin.as_ref()?.replaces.iter().find(refers_to_old).map(|end| end.segment)
    }
}

fn target_in_code(code: &str) -> Option<RestoreTarget> {
    code.split_once(':')?.0.parse().ok()
}
