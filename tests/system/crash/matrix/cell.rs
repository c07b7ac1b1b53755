//! Runs one cell of the disk fault matrix. The fault starts during writes. The affected member, the *victim*, first
//! keeps running with the fault and then restarts with it, because it uses many files only at startup. System call
//! faults are then cleared, whereas file corruption stays.

use std::fs;
use std::path::Path;

use decklog::internal::wire::etcdserverpb::DefragmentRequest;
use decklog::internal::wire::etcdserverpb::maintenance_client::MaintenanceClient;
use rand::SeedableRng;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;

use super::contents::{self, Write};
use super::files::{self, Damage};
use super::test_cluster::{PREPARED_ROUNDS, REQUEST_TIMEOUT, TestCluster};
use crate::support::roaming::{self, RoamingClient};
use crate::support::until::{until, wait_for_within};

/// A fault in which only one of a process's first reads fails, usually during startup. `read_errors.rs` injects the
/// same fault at random times into a running member.
pub const ONE_READ_ERROR: &str = "one-read-error";
const FIRST_READS: u64 = 16;
/// Two restarts are allowed, because one run may detect corruption and leave the repair to the next.
const MAX_RESTARTS: usize = 2;
/// The exit message of a single member must contain one of these remedies.
const REMEDIES: [&str; 6] = [
    "decklog rescue",
    "check the disk",
    "start again",
    "put that file back",
    "start it once with",
    "delete ",
];

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    /// System calls fail or block. `bad_disk.c` injects the fault, selected by `Cell::fault_name`.
    Syscall,
    Damage(Damage),
    /// An operator stops the member, and puts old files back.
    OlderCopy,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Role {
    Leader,
    Follower,
    Single,
}

/// The condition under which a member has a kind of file, or uses it.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Need {
    Nothing,
    Backup,
    Certificates,
    NextSegment,
    Defragmentation,
    /// The files remain from an earlier event. The test creates them, and the next start finds them.
    CreatedByTest,
}

/// A kind of file.
#[derive(Clone, Copy)]
pub struct FileKind {
    pub name: &'static str,
    patterns: &'static [&'static str],
    need: Need,
}

impl FileKind {
    pub const fn new(name: &'static str, patterns: &'static [&'static str], need: Need) -> Self {
        Self { name, patterns, need }
    }

    fn is_in_wal_or_store(self) -> bool {
        ["member/wal/", "member/store/"].iter().any(|directory| self.patterns[0].starts_with(directory))
    }
}

#[derive(Clone, Copy)]
pub struct Cell {
    pub fault_name: &'static str,
    pub fault: Fault,
    pub file_kind: FileKind,
    pub role: Role,
    pub seed: u64,
}

struct CellRun {
    cell: Cell,
    cluster: TestCluster,
    victim: usize,
    rounds: i64,
}

impl Cell {
    /// Runs the cell on a copy of the `prepared` cluster. Returns a description of the outcome, or panics if a check
    /// fails.
    pub async fn run(self, prepared: &TestCluster, library: &Path) -> &'static str {
        let mut run = CellRun::start(self, prepared.copy(), library).await;
        let victim = run.victim;
        let client = run.connect_client().await;
        let has_changed_files = run.inject(&prepared.data(victim)).await;
        if self.fault != Fault::OlderCopy {
            run.use_all_members().await;
        }
        if let Some(mut client) = client {
            client.check().await;
        }
        let had_hit_fault = fs::remove_dir(run.cluster.file("met", victim)).is_ok();
        run.restart();
        if self.fault == Fault::Syscall {
            run.wait_for_start_with_fault().await;
            run.use_all_members().await;
            fs::remove_file(run.cluster.file("fault", victim)).expect("the fault ends");
        }
        let serves = run.supervise().await;
        let must_serve =
            self.fault == Fault::Syscall || self.role != Role::Single && self.file_kind.is_in_wal_or_store();
        assert!(serves || !must_serve, "member {victim} does not return");
        run.write_through_healthy_member().await;
        for member in run.cluster.members().filter(|member| *member != victim) {
            run.cluster.check(member).await.expect("a healthy member keeps running");
        }
        match (serves, has_changed_files || had_hit_fault || run.has_hit_fault()) {
            (false, _) => "stops with cause and remedy",
            (true, false) => "right; the fault met no call and changed no byte",
            (true, true) if run.cluster.log(victim).contains("\ndecklog: ") => "right after a stop",
            (true, true) => "right",
        }
    }

    /// Starts the fault on a running member. Returns whether a file has changed.
    fn start_fault(self, data: &Path, link: &Path) -> bool {
        if let Fault::Damage(damage) = self.fault {
            let (found, mut random) =
                (files::matching(data, self.file_kind.patterns), StdRng::seed_from_u64(self.seed));
            return found.choose(&mut random).is_some_and(|path| damage.apply(path, &mut random));
        }
        let patterns: Vec<_> =
            self.file_kind.patterns.iter().map(|name| data.join(name).display().to_string()).collect();
        let number = if self.fault_name == ONE_READ_ERROR {
            format!(" {}", 1 + self.seed % FIRST_READS)
        } else {
            String::new()
        };
        let lines = format!("{}{number}\n{}", self.fault_name, patterns.join("\n"));
        std::os::unix::fs::symlink(lines, link).expect("the link is created");
        false
    }
}

impl CellRun {
    async fn start(cell: Cell, mut cluster: TestCluster, library: &Path) -> Self {
        cluster.library = Some(library.to_owned());
        match cell.file_kind.need {
            Need::Backup => {
                cluster.flags.push(format!("--backup-to={}/backup", cluster.directory().display()))
            }
            Need::Certificates => cluster.flags.extend(
                ["--auto-tls", "--listen-client-urls=unix://client-{}:1,unixs://tls-{}:3"].map(str::to_owned),
            ),
            Need::NextSegment => {
                cluster.members().for_each(|member| files::shorten_segment(&cluster.data(member), 24 << 10))
            }
            _ => {}
        }
        cluster.start_all().await;
        let victim =
            (cluster.leader().await + usize::from(cell.role == Role::Follower)) % cluster.members().len();
        let (data, run) = (cluster.data(victim), Self { cell, cluster, victim, rounds: 0 });
        for path in cell
            .file_kind
            .patterns
            .iter()
            .filter(|_| cell.file_kind.need == Need::CreatedByTest)
            .map(|name| data.join(name))
        {
            fs::create_dir_all(path.parent().expect("it is in a folder")).expect("the folder is created");
            fs::write(path, "old data ".repeat(1000)).expect("the file is written");
        }
        until("the member has such a file", async || {
            !files::matching(&data, cell.file_kind.patterns).is_empty()
        })
        .await;
        run.defragment_if_needed().await;
        run
    }

    /// Connects a client with all endpoints, whose watch and calls go to the victim first. Returns `None` for a single
    /// member.
    async fn connect_client(&mut self) -> Option<RoamingClient> {
        if self.cell.role == Role::Single {
            return None;
        }
        self.cluster.expected.allow(contents::put(roaming::KEY, "empty", 0));
        let endpoints = self.cluster.members().map(|offset| self.cluster.channel((self.victim + offset) % 3));
        Some(RoamingClient::connect(endpoints.collect()).await)
    }

    fn next_round(&mut self) -> Vec<Write> {
        self.rounds += 1;
        contents::round(PREPARED_ROUNDS + self.rounds, Some(self.rounds))
    }

    /// Injects the cell's fault along with a round of writes. Returns whether a file has changed.
    async fn inject(&mut self, older: &Path) -> bool {
        let (cell, victim, writes) = (self.cell, self.victim, self.next_round());
        let (data, link) = (self.cluster.data(victim), self.cluster.file("fault", victim));
        if cell.fault == Fault::OlderCopy {
            self.cluster.write(victim, writes).await;
            self.cluster.stop(victim).await;
            self.write_through_healthy_member().await;
            return files::put_back(older, &data, cell.file_kind.patterns);
        }
        let injection = tokio::task::spawn_blocking(move || cell.start_fault(&data, &link));
        self.cluster.try_write(victim, writes).await;
        injection.await.expect("the fault begins")
    }

    /// Writes through the victim and a healthy member, and reads from the victim. The victim may fail, but must not
    /// return wrong data.
    async fn use_all_members(&mut self) {
        let writes = self.next_round();
        self.cluster.try_write(self.victim, writes).await;
        self.defragment_if_needed().await;
        self.write_through_healthy_member().await;
        self.cluster.try_check(self.victim).await;
    }

    async fn write_through_healthy_member(&mut self) {
        if self.cell.role != Role::Single {
            let (member, writes) = ((self.victim + 1 + self.rounds as usize / 2 % 2) % 3, self.next_round());
            self.cluster.write(member, writes).await;
        }
    }

    async fn defragment_if_needed(&self) {
        if self.cell.file_kind.need == Need::Defragmentation {
            let mut client = MaintenanceClient::new(self.cluster.channel(self.victim));
            drop(tokio::time::timeout(REQUEST_TIMEOUT, client.defragment(DefragmentRequest {})).await);
        }
    }

    fn has_hit_fault(&self) -> bool {
        self.cluster.file("met", self.victim).exists()
    }

    /// Checks whether the victim has exited. If it is a single member, its exit message must contain a cause and a
    /// remedy.
    fn has_stopped(&mut self) -> bool {
        let Some(reason) = self.cluster.exit_reason(self.victim) else { return false };
        let has_cause = reason.contains("/data-") || reason.contains(" is damaged");
        let is_helpful = has_cause && REMEDIES.iter().any(|remedy| reason.contains(remedy));
        assert!(is_helpful || self.cell.role != Role::Single, "no cause or no remedy: {reason}");
        true
    }

    fn restart(&mut self) {
        self.has_stopped();
        self.cluster.start(self.victim);
    }

    /// Waits until the restarted victim serves, exits or hits the fault. After hitting it, startup may block until the
    /// fault is cleared.
    async fn wait_for_start_with_fault(&mut self) {
        until("the start ends, or meets the fault", async || {
            let has_ended =
                async || (self.has_stopped() || self.cluster.try_check(self.victim).await).then_some(());
            wait_for_within(REQUEST_TIMEOUT, has_ended).await.is_some() || self.has_hit_fault()
        })
        .await;
    }

    /// Restarts the victim when it exits, as a supervisor does. Returns whether it eventually serves writes and reads.
    async fn supervise(&mut self) -> bool {
        let (mut writes, mut restarts) = (self.next_round(), 0);
        until("the member accepts writes, or keeps stopping", async || {
            if self.cluster.check(self.victim).await.is_err() {
                restarts += 1;
                if self.has_stopped() && restarts <= MAX_RESTARTS {
                    self.cluster.start(self.victim);
                }
                return restarts > MAX_RESTARTS;
            }
            writes = self.cluster.try_write(self.victim, std::mem::take(&mut writes)).await;
            writes.is_empty() && self.cluster.try_check(self.victim).await
        })
        .await;
        restarts <= MAX_RESTARTS
    }
}
