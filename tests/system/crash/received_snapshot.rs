//! Simulates power cuts in the fsyncs of a member that receives a snapshot, until it has acknowledged writes after the
//! snapshot. After each cut, the member must start with every entry that it acknowledged, reach the same content as the
//! sender, and never have to recover from a lost store.

use std::fs;
use std::path::{Path, PathBuf};

use decklog::internal::storage::RealDisk;
use decklog::internal::wal::{self, InspectedRecord};
use decklog::internal::wire::etcdserverpb::request_op::Request;
use decklog::internal::wire::etcdserverpb::{
    HashKvRequest, MemberAddRequest, PutRequest, RequestOp, StatusRequest, TxnRequest,
};
use rand::SeedableRng;
use rand::rngs::StdRng;
use tonic::Code;

use crate::crash::disk_model::DiskModel;
use crate::crash::journal::TraceClock;
use crate::crash::power_cuts::{Cut, KEPT_CHANGES, dir_for_cuts, sample, supports_synchronous_files};
use crate::crash::process::{Member, Process};
use crate::crash::recording::{check_trace_is_complete, file_kind, is_engine_file, with_trace};
use crate::crash::trace::{self, Action, Record};
use crate::support::directories::copy_tree;
use crate::support::libraries::{library_or_skip, skip};
use crate::support::seeds::{cases, scale, seed};
use crate::support::until::wait_for;

const CUTS: u64 = 10;
/// Enough data for several store batches.
const TRANSACTIONS: usize = 110;
const PUTS_PER_TRANSACTION: usize = 100;
const VALUE_BYTES: usize = 1 << 10;
/// Writes that the member acknowledges after the snapshot.
const WRITES: usize = 20;

/// Log texts of the two ways to recover from a cut.
const COMPLETED: &str = "replaced the store with a received snapshot";
const RECEIVED_AGAIN: &str = "installed a received snapshot";
/// Log texts that must not appear.
const FORBIDDEN: [&str; 2] = ["the store is lost", "damaged"];

/// A raft entry that the member had acknowledged when its trace was `position` bytes long.
struct AcknowledgedEntry {
    position: u64,
    index: u64,
}

/// A recorded snapshot transfer.
struct RecordedTransfer {
    sender: Member,
    receiver: Member,
    records: Vec<Record>,
    before: DiskModel,
    acknowledged: Vec<AcknowledgedEntry>,
    /// The traced directory of the receiver.
    root: PathBuf,
}

/// Shortens a member's election timeout, to save time, because two servers start for each cut.
fn with_fast_elections(member: &Member) -> Member {
    member.with_variable("ETCD_HEARTBEAT_INTERVAL", "20").with_variable("ETCD_ELECTION_TIMEOUT", "300")
}

/// Repeats a put until it is acknowledged. On a busy machine, the leader of two members can change.
async fn put(process: &Process, number: usize) -> i64 {
    let request = PutRequest { key: format!("behind {number}").into(), ..PutRequest::default() };
    let response = wait_for(async || process.kv().put(request.clone()).await.ok()).await;
    let response = response.expect("a write is acknowledged").into_inner();
    response.header.expect("every response has a header").revision
}

async fn fill(process: &Process) {
    let mut kv = process.kv();
    for transaction in 0..TRANSACTIONS {
        let put = |number: usize| {
            let key = format!("key {transaction} {number}").into();
            let value = vec![b'v'; VALUE_BYTES].into();
            RequestOp {
                request: Some(Request::RequestPut(PutRequest { key, value, ..PutRequest::default() })),
            }
        };
        let success = (0..PUTS_PER_TRANSACTION).map(put).collect();
        kv.txn(TxnRequest { success, ..TxnRequest::default() }).await.expect("the transaction succeeds");
    }
}

/// Fills a member, and records how another one joins it.
async fn record(directory: &Path, library: &Path) -> RecordedTransfer {
    let (root, trace) = (directory.join("recorded"), directory.join("trace"));
    fs::create_dir(&root).expect("the folder can be created");
    let before = DiskModel::new(&root);
    let sender = with_fast_elections(&Member::new(&directory.join("sender")));
    let receiver = with_fast_elections(&Member::joining(&root.join("data"), &sender));
    let sender_process = sender.start().await;
    fill(&sender_process).await;
    let added = MemberAddRequest { peer_ur_ls: vec![receiver.peer_url()], is_learner: false };
    sender_process.cluster().member_add(added).await.expect("a member can be added");
    let mut receiver_process = with_trace(&receiver, library, &root, &trace).start().await;
    let (clock, mut acknowledged) = (TraceClock::of(&trace), Vec::new());
    for number in 0..WRITES {
        put(&sender_process, number).await;
        // With two voters, an applied entry is in both logs.
        let status = sender_process
            .maintenance()
            .status(StatusRequest {})
            .await
            .expect("the status can be read")
            .into_inner();
        acknowledged.push(AcknowledgedEntry { position: clock.now(), index: status.raft_applied_index });
    }
    // Shut down cleanly, because a kill could come between a write and its trace record.
    receiver_process.stop().await;
    sender_process.kill();
    let records = trace::read(&trace);
    check_trace_is_complete(&root, &records, &before);
    RecordedTransfer { sender, receiver, records, before, acknowledged, root }
}

impl RecordedTransfer {
    /// Returns cuts at every fsync after the first file of the snapshot was created.
    fn cuts(&self, random: &mut StdRng) -> Vec<Cut> {
        let first =
            |record: &Record| matches!(&record.action, Action::Create { path, .. } if is_snapshot_file(path));
        let begin = self.records.iter().position(first).expect("a snapshot is received");
        let syncs = self.records.iter().enumerate().skip(begin);
        let mut cuts = Vec::new();
        for (number, record) in syncs {
            if let Action::SyncEnd { path, .. } = &record.action {
                let kind = file_kind(&self.root, path);
                cuts.extend(Cut::for_each_case(&KEPT_CHANGES, (number, record.position), &kind, random));
            }
        }
        cuts
    }

    /// Starts the receiver on the files after a cut, and the sender on its last files. Returns the receiver's log.
    async fn check_cut(&self, receiver_files: &Path, sender: &Path, cut: &Cut) -> String {
        let data = receiver_files.join("data");
        let acknowledged = self.acknowledged.iter().rfind(|entry| entry.position <= cut.position);
        let least = acknowledged.map_or(0, |entry| entry.index);
        let last = last_entry(&data);
        assert!(last >= least, "entry {least} was acknowledged, but the log ends at entry {last}");
        let (sender, receiver) = (self.sender.in_directory(sender), self.receiver.in_directory(&data));
        let (sender_process, receiver_process) = tokio::join!(sender.try_start(), receiver.try_start());
        let started = |process: Result<Process, crate::crash::process::EndedProcess>| {
            process
                .unwrap_or_else(|ended| panic!("the server does not start: {}\n{}", ended.status, ended.log))
        };
        let (sender_process, receiver_process) = (started(sender_process), started(receiver_process));
        let revision = put(&sender_process, WRITES).await;
        let expected = checksum(&sender_process, revision).await.expect("the sender has its own write");
        let found_checksum = wait_for(async || checksum(&receiver_process, revision).await).await;
        assert_eq!(
            found_checksum,
            Some(expected),
            "the receiver's content differs; its log:\n{}",
            receiver_process.log()
        );
        let log = receiver_process.log().clone();
        assert!(
            !FORBIDDEN.iter().any(|text| log.contains(text)),
            "the log contains one of {FORBIDDEN:?}:\n{log}"
        );
        log
    }
}

/// Whether a file belongs to a received snapshot.
fn is_snapshot_file(path: &Path) -> bool {
    let parent = path.parent().expect("the file has a directory");
    is_engine_file(path) && !parent.ends_with("db-1")
}

/// Returns the index of the last entry in the WAL, or of the snapshot before its first entry.
fn last_entry(data: &Path) -> u64 {
    let mut last = 0;
    let read = wal::inspect(&RealDisk::existing(&data.join("member/wal")), &mut |found| {
        if let InspectedRecord::Batch { entries, .. } = found {
            last = entries.last().map_or(last, |entry| entry.index);
        }
    });
    read.expect("the log can be read");
    last
}

/// The checksum of all data at a revision. `None` if the member has not reached it.
async fn checksum(process: &Process, revision: i64) -> Option<u32> {
    match process.maintenance().hash_kv(HashKvRequest { revision }).await {
        Ok(response) => Some(response.into_inner().hash),
        Err(status) if status.code() == Code::OutOfRange => None,
        Err(status) => panic!("{status}"),
    }
}

#[tokio::test]
async fn power_cuts_during_snapshot_transfer_lose_nothing() {
    const NAME: &str = "power_cuts_during_snapshot_transfer_lose_nothing";
    let mut random = StdRng::seed_from_u64(seed());
    let temp_dir = tempfile::tempdir().expect("a temporary folder can be created");
    let Some(library) = library_or_skip(NAME, "trace", temp_dir.path()) else {
        return;
    };
    if !supports_synchronous_files(temp_dir.path()) {
        return skip(NAME, "the file system has no synchronous files (chattr +S)");
    }
    let transfer = record(temp_dir.path(), &library).await;
    let all = transfer.cuts(&mut random);
    let possible = all.len();
    let cuts = sample(all, cases(CUTS) as usize, &mut random);
    println!("{} of {possible} cuts in {} records", cuts.len(), transfer.records.len());
    let files = dir_for_cuts();
    let (mut model, mut applied) = (transfer.before.clone(), 0);
    let (mut completed, mut received_again) = (0, 0);
    for cut in cuts {
        for record in &transfer.records[applied..cut.record] {
            model.apply(&record.action);
        }
        applied = cut.record;
        println!("{cut:?}");
        let (receiver_files, sender) = (files.path().join("left"), files.path().join("sender"));
        model.write_files_after_cut(&receiver_files, cut.kept_changes, &mut StdRng::seed_from_u64(cut.seed));
        copy_tree(&transfer.sender.data, &sender);
        let log = transfer.check_cut(&receiver_files, &sender, &cut).await;
        completed += u32::from(log.contains(COMPLETED));
        received_again += u32::from(log.contains(RECEIVED_AGAIN));
        for used in [receiver_files, sender] {
            fs::remove_dir_all(used).expect("the files can be removed");
        }
    }
    println!("{completed} starts completed the received snapshot, {received_again} received it again");
    if scale() >= 1.0 {
        assert!(completed > 0 && received_again > 0, "the cuts do not cover both ways to recover");
    }
}
