//! Decides what to restore from a backup, both for `decklog restore` and for initial members that bootstrap from it.
//! Uses no clock, disk or network.
//!
//! The newest timeline is chosen automatically only if it can be restored to its end and has superseded every other
//! timeline. In all other cases the backup is *in doubt*, and an operator must accept a candidate by passing its *code*
//! to `--accept-restore`. A code depends on the ends of all timelines, so it accepts only the losses that the operator
//! was shown.

use aws_lc_rs::digest::{SHA256, digest};
use data_encoding::HEXLOWER;
use serde::{Deserialize, Serialize};

use super::{MAX_KNOWN_REVISION, REVISION_STEP, RestorePoint, RestoreTarget, describe_point};

/// Added to a restored cluster's start revision if an unreadable timeline may have higher revisions than are known.
/// Each restore raises the revision, and this amount covers 500 restores.
const UNKNOWN_REVISION_BUMP: i64 = 1000 * REVISION_STEP;

/// The facts about a backup that are needed to choose what to restore.
#[derive(Clone, Debug, Default)]
pub(crate) struct BackupSummary {
    /// All timelines, oldest first.
    pub timelines: Vec<TimelineSummary>,
    /// The highest revision at which a cluster has started after bootstrapping from this backup, or 0. Its initial
    /// members record that revision in the backup before they serve clients.
    pub restored_revision: i64,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct TimelineSummary {
    pub number: u64,
    pub cluster: Option<u64>,
    /// ID of the newest encryption key that the timeline is known to use.
    pub key: Option<u64>,
    /// Number of the timeline's newest segment. It grows while the cluster runs, even without client writes.
    pub last_segment: u64,
    /// Number of unreadable segments at the end of the timeline.
    pub unread_segments: u64,
    /// The timeline's first and last restore points, or `None` if none of its objects can be read.
    pub extent: Option<(RestorePoint, RestorePoint)>,
    /// The newest restore point that can actually be restored.
    pub restorable: Option<RestorePoint>,
    /// The reason why the timeline cannot be restored up to its end, if it cannot.
    pub defect: Option<String>,
    /// How the timeline started, such as by a restore or from a copied data directory. `None` if a Decklog release that
    /// does not record this has written to the timeline.
    pub origin: Option<TimelineOrigin>,
}

/// How a timeline (one cluster's history in the backup) started. Every segment header repeats this information, so that
/// it survives the pruning of old segments.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct TimelineOrigin {
    /// Hash of the cluster token and the initial peer URLs of the cluster that started the timeline. It distinguishes a
    /// test cluster that was restored from the backup from the production cluster.
    #[serde(rename = "founders")]
    pub initial_cluster_hash: u64,
    /// The timelines that this one superseded through a restore or a forced recovery. Empty if the cluster started
    /// without data.
    pub replaces: Vec<TimelineEnd>,
    /// Whether the timeline was started by a member whose data directory had been copied.
    #[serde(rename = "is_of_copy")]
    pub is_from_copy: bool,
}

/// The last segment that a timeline had when another timeline superseded it.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct TimelineEnd {
    pub timeline: u64,
    pub cluster: Option<u64>,
    pub segment: u64,
    /// ID of the timeline's encryption key. Only a restored member's state file records it, so that the member still
    /// knows that it needs a key if the timeline becomes unreadable.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key: Option<u64>,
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
    /// The value of `--accept-restore` with which an operator confirms restoring this candidate's restore point.
    pub code: String,
}

impl BackupSummary {
    /// Chooses what to restore. `initial_cluster_hash` is the hash of the new cluster's token and initial peer URLs.
    /// `code` is the value of `--accept-restore`, with which an operator confirms a restore point, if one was given.
    pub fn choose(&self, initial_cluster_hash: u64, code: Option<&str>) -> RestoreChoice {
        if let Some(target) = self.accepted_target(code) {
            return RestoreChoice::Target(target);
        }
        let (mut reasons, mut candidates) = (self.doubts(initial_cluster_hash), self.candidates());
        // An `--accept-restore` code names a restore point and the revision at which the restored cluster starts. Any
        // code that gets here does not match the backup. If a timeline has reached the code's start revision, the code
        // has been used and was merely left in the flags. If none has, the operator still wants that restore point, and
        // must not silently get the latest one instead.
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

    /// Returns the restore point and start revision named by `code`, the value of `--accept-restore`, provided that the
    /// backup has not changed since the code was shown to the operator.
    pub fn accepted_target(&self, code: Option<&str>) -> Option<RestoreTarget> {
        target_in_code(code?).filter(|target| Some(self.candidate(*target).code.as_str()) == code)
    }

    /// Returns the restores that an operator can choose from: one for the newest restorable point of each timeline that
    /// has one.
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

    /// Returns a hash, as eight hex digits, of `subject` and the current content of the backup. The empty segments that
    /// an idle cluster writes do not change the result.
    pub fn fingerprint(&self, subject: &str) -> String {
        let mut text = format!("{subject} {}", self.restored_revision);
        for timeline in &self.timelines {
            let RestorePoint { index, term, revision, .. } = timeline.extent.unwrap_or_default().1;
            let (cluster, unread) = (timeline.cluster.unwrap_or(0), timeline.unread_segments);
            text += &format!(" {} {cluster} {index} {term} {revision} {unread}", timeline.number);
        }
        HEXLOWER.encode(&digest(&SHA256, text.as_bytes()).as_ref()[..4])
    }

    /// Returns the parameters for restoring a new cluster from `point` of `timeline`, including the revision at which
    /// that cluster starts.
    pub fn restore_target(&self, timeline: u64, point: &RestorePoint) -> RestoreTarget {
        let RestorePoint { index, revision, .. } = *point;
        RestoreTarget { timeline, index, revision, start_revision: self.start_revision_above(revision) }
    }

    /// Returns the revision at which a restored cluster starts, far above `revision` and every revision in the backup.
    /// It is rounded so that all members compute the same number even if the old cluster is still writing.
    pub fn start_revision_above(&self, revision: i64) -> i64 {
        (self.highest_revision().max(revision).min(MAX_KNOWN_REVISION) / REVISION_STEP + 2) * REVISION_STEP
    }

    /// Returns the number of a timeline that cannot be read and was not superseded, and so may have higher revisions
    /// than all others.
    pub fn unknown_timeline(&self) -> Option<u64> {
        let is_replaced = |old: &TimelineSummary| {
            self.timelines.iter().any(|new| new.replaced_end(old) == Some(old.last_segment))
        };
        self.timelines
            .iter()
            .find(|timeline| timeline.extent.is_none() && !is_replaced(timeline))
            .map(|timeline| timeline.number)
    }

    /// Returns how much to add to a restored cluster's start revision because an unreadable timeline may hold higher
    /// revisions, or 0 if there is no such timeline. Used for restores in which no operator can pass `--bump-revision`.
    pub fn unknown_revision_bump(&self) -> i64 {
        self.unknown_timeline().map_or(0, |_| UNKNOWN_REVISION_BUMP)
    }

    /// Returns the current end of every timeline. A restored cluster records these as the timelines that it supersedes.
    pub fn timeline_ends(&self) -> Vec<TimelineEnd> {
        let end = |timeline: &TimelineSummary| TimelineEnd {
            timeline: timeline.number,
            cluster: timeline.cluster,
            segment: timeline.last_segment,
            key: timeline.key,
        };
        self.timelines.iter().map(end).collect()
    }

    /// Describes, for the operator, the backed-up writes that restoring `target` would lose. If `target` is `None`, all
    /// writes are lost.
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

    /// Returns the reasons why the newest timeline may not hold the latest state of the cluster that
    /// `initial_cluster_hash` identifies.
    fn timeline_conflicts(&self, initial_cluster_hash: u64) -> Vec<String> {
        let Some((newest, earlier)) = self.timelines.split_last() else { return Vec::new() };
        let hash_of = |it: &TimelineSummary| it.origin.as_ref().map(|origin| origin.initial_cluster_hash);
        let reasons = earlier.iter().filter_map(|old| {
            // A test cluster restored from the production backup writes a timeline that claims to supersede
            // production's. Normally production's next segment disproves that claim. If production was lost before
            // writing another segment, only the hash of the cluster token and initial peer URLs distinguishes the test
            // from a real recovery.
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
    /// Returns why this timeline may not be the successor of `old`, as a phrase for a message. Returns `None` if it
    /// superseded `old`, and `old` has not continued since.
    fn doubt_about(&self, old: &Self) -> Option<&'static str> {
        let has_continued = match (&self.origin, self.extent, old.extent) {
            (Some(_), ..) => self.replaced_end(old).map(|segment| segment != old.last_segment),
            // Timelines written by earlier releases do not record which timelines they superseded. For those, a large
            // revision jump shows that the timeline was started by a restore.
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

    /// Returns the number of the last segment that the timeline `old` had when this timeline superseded it, or `None`
    /// if this timeline does not record having superseded `old`.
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
