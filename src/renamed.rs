//! Aliases for the names that public items had in earlier releases, so that code written for those releases keeps
//! compiling. Nothing in this crate uses the aliases. `tests/library` checks them.

use std::collections::VecDeque;
use std::path::Path;
use std::time::Instant;

use crate::base::ids::{FullRevision, LeaseId, LogIndex, LogPosition, MemberId};
use crate::pipeline::consensus::ConsensusError;
use crate::state::members::Membership;
use crate::{config, storage, wire};

/// Defines public modules that re-export all items of an internal module, plus aliases with the earlier names of some.
macro_rules! modules {
    ($($layer:ident::$module:ident { $($new:ident as $old:ident),* } $(+ $moved:path)?;)*) => {$(
        pub mod $module {
            pub use crate::$layer::$module::*;
            #[doc(hidden)]
            pub use crate::$layer::$module::{$($new as $old),*};
            $(#[doc(hidden)] pub use $moved;)?
        }
    )*};
}

modules! {
    tools::bench { BenchOptions as Options };
    state::command { allowed_when_full as makes_room, batch_allowed_when_full as batch_makes_room };
    pipeline::consensus {
        ConnectionGuard as Connected, Transport as Outside, SubmittedCommand as Ordered,
        NeededSnapshot as NeededState, changes_after as changes_in, restart_after as go_on_after,
        needed_snapshot as needed_state, removed_after as removed_in, force_new_cluster as stand_alone,
        GrantedReads as Granted, LeaderSnapshot as ReceivedState, SnapshotContent as State
    };
    storage::datadir { Incarnation as Birth, MemberIdentity as FirstStart };
    base::inbox { WaitResult as Taken };
    state::lease { RenewedLease as Renewed };
    telemetry::metrics { GaugeSources as Sample, MetricTable as Table };
    state::mvcc {
        RangeOutput as Ranged, RangeResult as RangeAnswer, WriteBuffer as Tail, RecoveredKeyspace as Recovered,
        LazyPairs as LatePairs, CompactionPin as Pin, ChangeSlice as Slice, TxnWrite as Write
    };
    cluster::peers { FetchError as BorrowError, SnapshotFetch as WantedState };
    api::rpc { LeaderClient as Leading } + crate::client_error::ClientError;
    state::snapshot {
        SnapshotSource as Capture, IncomingSnapshot as Incoming, ReceivedSnapshot as Received,
        StoreSwap as Replacement, StagedStore as Draft
    };
    pipeline::watch {
        HubHandle as WatchHub, WatchOptions as Wants, WatchRefusal as Refusal, HubResponse as Answer,
        QueuedResponse as Queued
    };
}

#[doc(hidden)]
pub mod console {
    pub use crate::tools::terminal::{print, print_error};
}

/// In earlier releases, `decklog::backup` implemented the command `decklog snapshot`. That path is now the continuous
/// backup's module, which re-exports the command's function for compatibility.
pub mod backup {
    pub use crate::tools::snapshot::run;
}

/// Defines deprecated methods that forward to their renamed versions. Each row has the earlier name, the current name
/// and the signature.
macro_rules! methods {
    ($($(#[$generic:ident])? impl $owner:ty {
        $($old:ident = $new:ident($this:ty $(, $name:ident: $kind:ty)*) $(-> $output:ty)?;)*
    })*) => {$(
        impl$(<$generic>)? $owner {$(
            #[doc(hidden)]
            #[deprecated(since = "0.2.0", note = "this method was renamed")]
            pub fn $old(self: $this $(, $name: $kind)*) $(-> $output)? {
                self.$new($($name),*)
            }
        )*}
    )*};
}

methods! {
    impl config::ListenConfig {
        check_apart = check_separate_addresses(&Self) -> Result<(), config::UrlError>;
    }
    impl config::LogConfig {
        is_kept_elsewhere = has_other_outputs(&Self) -> bool;
    }
    impl consensus::Handle {
        order = submit(&Self, command: &command::Command) -> Result<consensus::Ordered<'_>, ConsensusError>;
        receive_state = receive_snapshot(&Self, received: consensus::LeaderSnapshot);
        offer_state = offer_snapshot(&Self, to: MemberId, position: LogPosition, members: Membership);
        state_sent = snapshot_sent(&Self, to: MemberId, arrived: bool);
    }
    impl consensus::RaftLog {
        reserve_of_spare = reserve_with_spares(&mut Self, bytes: usize) -> Result<(), storage::Error>;
        take_wanted = take_snapshot_request(&mut Self) -> Option<u64>;
        is_promise = has_new_term_or_vote(&Self, new: &raft::eraftpb::HardState) -> bool;
        note_commit = set_commit(&mut Self, commit: LogIndex);
        keep_commit = flush_commit(&mut Self) -> Result<(), storage::Error>;
    }
    impl consensus::Node {
        take_wanted_state = take_snapshot_request(&mut Self) -> Option<MemberId>;
        offer_state = offer_snapshot(&mut Self, to: MemberId, position: LogPosition, members: &Membership);
        state_sent = snapshot_sent(&mut Self, to: MemberId, arrived: bool);
        receive_state = receive_snapshot(&mut Self, received: consensus::LeaderSnapshot);
        round_of_few = partial_round(&Self) -> Option<u64>;
        move_on = start_queued(&mut Self);
        progressed = cut_log(&mut Self, applied: LogIndex, flushed: LogIndex, catch_up: u64)
            -> Result<(), consensus::Error>;
        fail_waiting = fail_pending(&mut Self, error: &ConsensusError);
    }
    impl datadir::DataDir {
        log_made = mark_log_created(&mut Self) -> Result<(), datadir::Error>;
        birth = incarnation(&Self) -> datadir::Incarnation;
    }
    #[T] impl inbox::Sender<T> {
        send_end = send_unbounded(&Self, item: T);
    }
    #[T] impl inbox::Receiver<T> {
        take_wanted = take_matching(&Self, into: &mut VecDeque<T>, is_wanted: impl Fn(&T) -> bool);
    }
    impl mvcc::Snapshot {
        named_changes = count_changes(&Self) -> u64;
    }
    impl mvcc::WriteBuffer {
        written = remove_written(&Self, through: FullRevision);
    }
    impl mvcc::LazyPairs {
        wants_seat = needed_memory(&Self) -> Option<usize>;
    }
    impl mvcc::Keyspace {
        tail = write_buffer(&Self) -> mvcc::WriteBuffer;
    }
    impl mvcc::TxnWrite<'_> {
        count_apart = count_as_command(&mut Self);
    }
    impl peers::Peers {
        offer_state = offer_snapshot(&Self, consensus: &consensus::Handle, to: MemberId, source: snapshot::Capture);
        is_reborn = lost_data(&Self) -> tokio::sync::watch::Receiver<bool>;
    }
    impl snapshot::ReceivedSnapshot {
        decide = keep_files(&Self);
    }
    impl snapshot::StagedStore {
        decide = keep_files(&Self);
        take_place = activate(&Self) -> Result<(), storage::Error>;
    }
    impl storage::wal::WalContent {
        begins_at_the_beginning = is_complete(&Self) -> bool;
    }
    impl storage::wal::Wal {
        reserve_of_spare = reserve_with_spares(&mut Self, bytes: usize) -> Result<(), storage::Error>;
    }
    impl watch::Hub {
        missed_changes = handle_missed_changes(&mut Self);
    }
    impl watch::StreamResponses {
        at_hand = buffered(&Self) -> usize;
    }
    impl wire::WatchPiece {
        expect = expect_messages(&mut Self, count: usize);
    }
}

impl consensus::Handle {
    #[doc(hidden)]
    #[deprecated(since = "0.2.0", note = "use `provide_snapshot`")]
    pub async fn lend_state(&self) -> Result<snapshot::SnapshotSource, ConsensusError> {
        self.provide_snapshot().await
    }
}

impl lease::Leases {
    #[doc(hidden)]
    #[deprecated(since = "0.2.0", note = "use `propose_checkpoint`")]
    pub fn order_checkpoint<T>(
        &self,
        ids: &[LeaseId],
        now: Instant,
        propose: impl FnOnce(&[(LeaseId, i64)]) -> T,
    ) -> T {
        self.propose_checkpoint(ids, now, propose)
    }
}

impl storage::DiskStoreOptions {
    #[doc(hidden)]
    #[deprecated(since = "0.2.0", note = "use `for_this_machine`")]
    pub fn of_this_machine() -> Self {
        Self::for_this_machine()
    }
}

impl storage::DiskStore {
    #[doc(hidden)]
    #[deprecated(since = "0.2.0", note = "use `create_staged`")]
    pub fn begin_beside(
        directory: &Path,
        options: &storage::DiskStoreOptions,
    ) -> Result<Self, storage::Error> {
        Self::create_staged(directory, options)
    }
}
