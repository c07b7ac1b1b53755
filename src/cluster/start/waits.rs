//! Every reason why a start waits or is refused, with its text. The reader may have just been woken, so each text says
//! what was found, and then a step that works if it is followed literally. The operator of the simulation does just that.

use super::report::{ClusterView, ListedMember, MemberReport};
use crate::backup::shown_time;
use crate::config::{DRILL, MOVED, RESUME_PREFIX};

const EMPTY_IT: &str = "stop this member, move its data away, and start it with an empty data directory";
const LAST_RESORT: &str = "If no member has intact data, restore a backup, or run decklog rescue";
const HOLDS: &str = "the data directory holds the member";
const NO_MAJORITY: &str = "the cluster has no majority";
const NO_PROMOTION: &str = "etcdctl member promote cannot work without a quorum";
pub(super) const CONTINUED_ALONE: &str = "has continued without it, by --continue-alone";
pub(super) const HAD_ITS_PLACE: &str = "was serving other data in its place";

#[derive(Clone, Debug, PartialEq, thiserror::Error)]
pub(crate) enum Wait {
    // Split brain
    #[error(
        "split brain: this member has stopped serving, because the cluster of {others} {deed}. Its own data is \
        untouched: {own}. It may have writes that the other side lacks. To keep the other side, as is usual, \
        {EMPTY_IT} and the flags of that cluster. To keep this side instead, you need a majority of its members with \
        their old data. Then stop all members of the other side (of {others}, and any that have joined it), and \
        restart this member with --resume={RESUME_PREFIX}{code:016x}"
    )]
    Yielded { others: String, deed: &'static str, own: String, code: u64 },
    #[error(
        "split brain: this member has no leader, and another cluster serves other data in its place. The log \
        compares both sides. To keep this side, start its missing members, and stop the members of the other side \
        (of {0}) or block their peer URLs. To keep the other side, {EMPTY_IT} and the flags of that cluster"
    )]
    RivalLeads(String),
    #[error(
        "the cluster of {0} says that it has removed this member, but too few of the earlier members confirm \
        that. It could be a copy that was started with --force-new-cluster, so this member keeps its data. If it is \
        a copy, stop it, and start the real members. If the removal is right, {EMPTY_IT}"
    )]
    UnprovenRemoval(String),

    // No leader
    #[error(
        "enough members answer, but they have not elected a leader yet. If that lasts, check that all members \
        reach each other's peer URLs, and restart this member if its address has changed"
    )]
    Electing,
    #[error("this member waits for the data of the leader. If that lasts, the leader's log says why")]
    FirstSnapshot,
    #[error(
        "the others have a leader, but this member is not in sync with it. If that lasts, check that they reach \
        it at {listed}. If its address has changed, run etcdctl member update {id:x} --peer-urls={urls}"
    )]
    OutOfSync { listed: String, id: u64, urls: String },
    #[error("{NO_MAJORITY}: {missing}. Wait until {name} has opened its data. If it cannot, stop {name}")]
    MateOpens { missing: String, name: String },
    #[error("{NO_MAJORITY}: {missing}. First choose a side of the split brain, as the log of {name} says")]
    MateYielded { missing: String, name: String },
    #[error(
        "{NO_MAJORITY}: {0}. No member that answers has the data of the cluster. Bring one back. If all are lost \
        for good, {EMPTY_IT}"
    )]
    NoSurvivor(String),
    #[error(
        "{NO_MAJORITY}: {missing}. Bring these members back with their data, which loses nothing. Only if they \
        are lost for good, make sure that they stay off, and {remedy}"
    )]
    NoMajority { missing: String, remedy: String },
    #[error(
        "--continue-alone acts when no member has written to the backup for 70 seconds, because the missing \
        members may only be cut off from this one. Wait for that"
    )]
    WatchingBackup,
    #[error(
        "the other members do not answer, but still write the backup. Repair the network or the certificates. \
        If a copy of this cluster writes there, stop that copy"
    )]
    BackupGrows,
    #[error(
        "with --initial-cluster-state=auto, --force-new-cluster is only for a lost raft log: a flag that stays \
        set would discard the other members at each start. Remove it. After the loss of a majority, the log names a \
        code for --continue-alone"
    )]
    ForceWithLog,
    #[error(
        "--force-new-cluster is refused, because another member has answered with the cluster's data. Remove the \
        flag, {EMPTY_IT}. If all others have been lost since, start it once with --initial-cluster-state=new instead"
    )]
    ForceRefused,
    #[error(
        "--force-new-cluster does not act yet. Wait until {0} has opened its data. If it cannot, stop {0}"
    )]
    ForceDeferred(String),

    // The directory or the process is in the wrong place
    #[error(
        "{HOLDS} {0}. That member runs, so this is a copy. Mount this host's volume. If it has none, {EMPTY_IT}"
    )]
    ClonedVolume(String),
    #[error(
        "{HOLDS} {found}. Start it at its old URL. If its address has changed, run etcdctl member update {id:x} \
        --peer-urls={urls} for its cluster. If this is the wrong volume, mount the right one, or {EMPTY_IT}"
    )]
    ChangedAddress { found: String, id: u64, urls: String },
    #[error(
        "{HOLDS} {found}. Give each member its own volume. If this one is only a copy, {EMPTY_IT}. If that member \
        has moved here, run etcdctl member update {id:x} --peer-urls={urls}"
    )]
    WrongVolume { found: String, id: u64, urls: String },
    #[error(
        "{HOLDS} that has begun to continue alone at {0}. Start it once with that value in \
        --initial-advertise-peer-urls. If this is only a copy, {EMPTY_IT}"
    )]
    ForcedElsewhere(String),
    #[error("{0}. If you want to use the data here instead, note that {1}")]
    Both(Box<Wait>, Box<Wait>),
    #[error(
        "another process has answered at this member's peer URL, so this one may be a copy of a member that is \
        running. If so, stop it. If it should replace that member, stop the other process, and restart this one"
    )]
    Twin,

    // Damage. Each text begins with its cause.
    #[error("{0}: empty its data directory and start it with --rejoin")]
    OutdatedLog(String),
    #[error(
        "{0}. The fault may have passed. Unless the others have a leader soon, this member reads its data again"
    )]
    PassingFault(String),
    #[error(
        "{0}, so this member cannot tell whether a split brain had stopped it. It serves when other members have a \
        leader. If no other cluster has replaced this one, start it once with --initial-cluster-state=existing instead"
    )]
    LostNotes(String),
    #[error(
        "{0}. This member may have lost votes, so it keeps its data, and is replaced when the others have a leader. \
        Start them, and follow the advice in their logs. If they run etcd or Decklog 0.2.0, {EMPTY_IT}. {LAST_RESORT}"
    )]
    DamagedLog(String),
    #[error(
        "{0}. This member keeps its data until another one can provide a snapshot. Start the others. {LAST_RESORT}"
    )]
    DamagedStore(String),
    #[error(
        "{0}. The cluster knows this member at another place, so this may be a copy. Mount the right volume, or \
        {EMPTY_IT}"
    )]
    DamagedCopy(String),
    #[error(
        "{cause}. The disk keeps failing: after {repairs} repairs in a day, the next one waits {minutes} minutes. \
        Replace the disk. To join at once while the others have a leader, {EMPTY_IT}"
    )]
    FailingDisk { cause: String, repairs: usize, minutes: u64 },

    // Founding
    #[error("{0}")]
    Contradiction(String),
    #[error(
        "this member was removed, and keeps its data until a cluster wants it; no cluster answers: {0}. Start the \
        members that are down. If their data is lost for good, {EMPTY_IT}"
    )]
    Removed(String),
    #[error(
        "--initial-cluster does not name this member, so it can only join; no cluster answers: {0}. Start the \
        members that are down"
    )]
    NoFounder(String),
    #[error(
        "no cluster answers, and a new one begins only when all members say that they are empty: {0}. Start \
        those that are down. To give one up with its data, start it with an empty data directory"
    )]
    MayHaveData(String),
    #[error(
        "all founders are empty and find nothing to restore, but --expect-data is set, or --accept-restore is. \
        Mount their volumes or the backup. To start empty, unset these flags. In the chart, unset expectData, \
        takeOver and restore.code, and delete the pods"
    )]
    ExpectsData,
    #[error(
        "a restore into this data directory was interrupted, and now there is nothing to restore. Start all \
        founders with the flags and the backup of that restore. To start empty instead, {EMPTY_IT}"
    )]
    InterruptedRestore,
    #[error("all founders are empty, but {0}")]
    CannotFound(String),

    // Joining
    #[error(
        "split brain: the members belong to two clusters, one with {0} and one with {1}. This member cannot know \
        which to join. Stop the wrong one, or remove its URLs from --initial-cluster"
    )]
    TwoClusters(String, String),
    #[error(
        "{name} has the data of a member at {listed}, but does not answer there. If that is the right volume, \
        correct that member's URL with etcdctl member update {id:x} --peer-urls={urls}. Otherwise give it its own \
        volume, or an empty one"
    )]
    UnreachableVoter { name: String, listed: String, id: u64, urls: String },
    #[error(
        "the cluster has the size {size}, so it does not want {name}. This member stays idle: stop it, or raise \
        the size with decklog resize"
    )]
    Unwanted { name: String, size: u32 },
    #[error(
        "the cluster lists {other} at the URL of this member, whose name is {name}. Correct --name or the URL. To \
        replace that member, run etcdctl member remove {id:x}"
    )]
    UrlTaken { name: String, other: String, id: u64 },
    #[error(
        "the cluster has another member with the name {name}, at {urls}. Choose another --name, or run etcdctl \
        member remove {id:x}"
    )]
    NameTaken { name: String, urls: String, id: u64 },
    #[error(
        "the cluster takes no further learner until {names} votes. A learner that stays silent is removed. If it is \
        meant to stay a learner, stop it, and run etcdctl member remove {id:x}, which needs no restart of a voter. \
        Raise --max-learners on all members before you add it again"
    )]
    TooManyLearners { names: String, id: u64 },
    #[error(
        "the data directory has no room for the cluster's {mebibytes} MiB and a log. Enlarge its volume{folders}"
    )]
    NoRoom { mebibytes: u64, folders: String },

    // Standbys
    #[error(
        "--standby cannot bootstrap a cluster, but --initial-cluster-state is new. Add this member with etcdctl \
        member add --learner, and start it with --initial-cluster-state=existing"
    )]
    StandbyIsNew,
    #[error(
        "--standby cannot bootstrap a cluster, but --initial-cluster names this member. With \
        --initial-cluster-state=auto, list only the voters there, on all members"
    )]
    StandbyIsFounder,
    #[error(
        "--standby is set, but the cluster lists a voter at this member's peer URL. To make it a standby, run \
        etcdctl member remove {0:x}, and add it again with --learner. To keep it a voter, remove --standby"
    )]
    StandbyIsVoter(u64),
    #[error(
        "the standby {name} takes the only place for a learner, as it does in a cluster with etcd members. Stop it, \
        run etcdctl member remove {id:x}, and add it again when this member votes"
    )]
    StandbyHasPlace { name: String, id: u64 },
    #[error(
        "this standby has no leader, and {NO_PROMOTION}. Bring the voters back, or repair the network. Only if \
        they are lost for good, make sure that they stay off, and {}; writes that only they had are then lost",
        if *.is_mixed {
            "restore the backup (docs/standby-etcd.md)"
        } else {
            "start this member once without --standby and with --force-new-cluster (docs/quorum-loss.md)"
        }
    )]
    StandbyWithoutLeader { is_mixed: bool },
    #[error(
        "{flag} is refused, because this member is a standby, and its cluster still has a quorum: the voter at {url} \
        answers. Forcing a standby can stop the voters. Remove {flag}, and start it with --standby. To rehearse a \
        recovery, restore the backup instead"
    )]
    StandbyIsForced { flag: &'static str, url: String },
    #[error(
        "{0} is refused, because this member is a standby of an etcd cluster, and any etcd member that reached it \
        afterwards would exit. Remove {0}, and start it with --standby. To recover a lost cluster, restore the backup \
        (docs/standby-etcd.md), or run decklog rescue if there is none"
    )]
    StandbyOfEtcdIsForced(&'static str),
    #[error(
        "this member is a standby, and its --continue-alone code was refused or is outdated. Remove that flag, and \
        start it with --standby. If the voters are still lost, its log then names a new code"
    )]
    StandbyHasSpentCode,
}

/// The last resort of `Wait::NoMajority`. `revision` is that of the survivor, and `saved` that of the backup.
pub(super) fn remedy_for_loss(survivor: &MemberReport, code: &str, revision: i64, saved: i64) -> String {
    let (name, ending) = (&survivor.name, if survivor.is_misplaced { MOVED } else { "" });
    let flag = format!("with --continue-alone={code}{ending}; writes that only they had are then lost");
    let force = match survivor.has_standby_flag {
        true => format!("start {name} without --standby and {flag} ({NO_PROMOTION})"),
        false => format!("start {name} {flag}"),
    };
    let drill = match survivor.is_misplaced {
        true => format!(
            "If {name} has only a copy, for a drill, use --continue-alone={code}{DRILL}; that stops no other member"
        ),
        false => format!("If this is only a rehearsal on a copy, add {DRILL} to the code"),
    };
    if saved <= revision {
        return format!("{force}. {drill}");
    }
    format!(
        "restore the backup on emptied members. The backup is newer than {name}: it has revision {saved}, and {name} \
         has {revision}. If you cannot restore it, {force}. {drill}"
    )
}

/// The log line about a rival. It is no wait, because a side with a majority keeps serving.
pub(super) fn split_brain(rival: &MemberReport, own: &str, other: &str) -> String {
    format!(
        "split brain: {} answers with other data than this member has. This side: {own}. The other side: {other}. \
         Decklog cannot merge them, so choose one, and stop the members of the other. If the clusters are unrelated, \
         take the address of each out of the member list and the --initial-cluster of the other",
        rival.advertised().join(",")
    )
}

/// The facts by which an operator chooses a side. A member that was down has missed writes, so its mates count, too.
pub(super) fn side<'a>(view: &'a ClusterView, mates: impl IntoIterator<Item = &'a ClusterView>) -> String {
    let all: Vec<_> = mates.into_iter().chain([view]).collect();
    let latest = |time: fn(&ClusterView) -> Option<u64>| {
        all.iter().filter_map(|it| i64::try_from(time(it)?).ok()?.checked_mul(1000)).max().map(shown_time)
    };
    let bound = latest(|it| it.written_before).map(|time| format!(" before {time}")).unwrap_or_default();
    let time = latest(|it| it.written_at).unwrap_or(format!("an unknown time{bound}"));
    // A member without a leader may not have applied the end of its log.
    let revision = format!("{}{}", view.revision, if view.is_confirmed() { "" } else { " or later" });
    let keys = view.keys.map_or("unknown".to_owned(), |keys| keys.to_string());
    format!("members {}; revision {revision}; keys {keys}; last write at {time}", labels(&view.members))
}

pub(super) fn labels<'a>(members: impl IntoIterator<Item = &'a ListedMember>) -> String {
    let mut labels: Vec<_> = members.into_iter().map(ListedMember::label).collect();
    labels.sort_unstable();
    labels.join(", ")
}
