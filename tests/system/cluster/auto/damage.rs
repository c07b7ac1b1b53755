//! Tests that a member whose data is corrupt, unreadable or outdated rejoins automatically, and never votes twice in
//! one term.

use std::fs::{self, File, Permissions};
use std::os::unix::fs::{FileExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::process::Command;

use decklog::internal::wire::etcdserverpb as pb;
use decklog::internal::wire::etcdserverpb::cluster_client::ClusterClient;
use decklog::internal::wire::etcdserverpb::kv_client::KvClient;

use super::{FAST, Hosts};
use crate::cluster::members::{channel, retry_until_ok};
use crate::support::bad_disk;
use crate::support::libraries::library_or_skip;
use crate::support::ports::free_port;
use crate::support::small_disk::SmallDisk;
use crate::support::until::until;

const SEGMENT: &str = "wal/0000000000000001.wal";
const DATABASE: &str = "store/db-1/db";
const LACKS_VOTE: &str = "lacks this member's vote";
const NEEDS_LEADER: &str = "until its peers have a leader and can replace it";

impl Hosts {
    fn file(&self, host: usize, name: &str) -> PathBuf {
        self.launches[host].data_dir().join("member").join(name)
    }

    /// Kills the member, and flips a bit near the start of the file `name`.
    fn damage(&mut self, host: usize, name: &str) {
        self.kill(&[host]);
        flip(&self.file(host, name), 1);
    }

    async fn stop_cleanly(&mut self, host: usize) {
        self.signal(&[host], "TERM");
        self.processes[host].take().expect("it runs").ended().await.expect("it stops");
    }

    async fn fill_a_block_file(&self) {
        let mut kv = KvClient::new(channel(&self.launches[2].client_url()));
        let put =
            pb::PutRequest { key: "first".into(), value: vec![7; 16 << 10].into(), ..Default::default() };
        for _ in 0..100 {
            retry_until_ok(async || kv.put(put.clone()).await).await;
        }
    }

    async fn ids(&self) -> Vec<u64> {
        self.members(0).await.1.iter().map(|member| member.id).collect()
    }

    fn set_aside_dir(&self, host: usize, id: u64) -> PathBuf {
        self.file(host, &format!("removed-{id:016x}"))
    }

    /// Makes m-2 lose a vote: copies its data, lets it elect a leader with m-0, and then restores the directories
    /// `names` from the copy. Only m-0 is running afterwards.
    async fn forget_a_vote(&mut self, names: &[&str]) {
        self.kill(&[0, 1, 2]);
        let old = self.copy_of(2);
        self.start_until_ready(&[0, 2]).await;
        self.put(0, "second").await;
        self.roll_back(2, &old, names);
    }

    fn copy_of(&self, host: usize) -> PathBuf {
        let old = self.launches[host].folder.path().join("old");
        let copied = Command::new("cp").arg("-a").arg(self.file(host, "")).arg(&old).status();
        assert!(copied.expect("cp runs").success());
        old
    }

    fn roll_back(&mut self, host: usize, old: &Path, names: &[&str]) {
        self.kill(&[host]);
        for name in names {
            fs::remove_dir_all(self.file(host, name)).expect("the folder exists");
            fs::rename(old.join(name), self.file(host, name)).expect("the copy exists");
        }
    }
}

fn flip(path: &Path, offset: u64) {
    let (file, mut byte) = (File::options().read(true).write(true).open(path).expect("the file exists"), [0]);
    file.read_exact_at(&mut byte, offset).expect("the file has that byte");
    file.write_all_at(&[byte[0] ^ 1], offset).expect("the file is writable");
}

#[tokio::test]
async fn a_damaged_wal_is_repaired_until_the_disk_keeps_failing() {
    let mut hosts = Hosts::bootstrapped(3, &[FAST]).await;
    let faults: [fn(&Path); 3] = [
        |segment| flip(segment, 1),
        |segment| {
            File::options().write(true).open(segment).and_then(|it| it.set_len(100)).expect("it is cut")
        },
        |segment| fs::remove_dir_all(segment.with_file_name("")).expect("the log exists"),
    ];
    for fault in faults {
        let id = hosts.ids().await[2];
        hosts.kill(&[2]);
        fault(&hosts.file(2, SEGMENT));
        hosts.start_until_ready(&[2]).await;
        hosts.check(&[0, 1, 2], &["first"]).await;
        assert_ne!(hosts.ids().await[2], id, "an id that may have lost a vote is not used again");
        assert!(hosts.set_aside_dir(2, id).join("store").exists());
    }
    let ids = hosts.ids().await;
    hosts.damage(2, SEGMENT);
    hosts.start(&[2]);
    hosts.until_waiting(2, "The disk keeps failing: after 3 repairs").await;
    assert_eq!(hosts.ids().await, ids);
}

#[tokio::test]
async fn two_damaged_wals_wait_for_an_operator() {
    let mut hosts = Hosts::bootstrapped(3, &[FAST]).await;
    hosts.kill(&[0]);
    [1, 2].into_iter().for_each(|host| hosts.damage(host, SEGMENT));
    let before = fs::read(hosts.file(1, SEGMENT)).expect("the segment exists");
    hosts.start(&[0, 1, 2]);
    hosts.until_waiting(1, NEEDS_LEADER).await;
    let code = hosts.recovery_flag(0, "m-2 cannot read its data").await;
    assert!(fs::read(hosts.file(1, SEGMENT)).is_ok_and(|now| now == before));
    hosts.add_flag(&code);
    hosts.start(&[0]);
    // m-1 fences itself, because nothing proves that the survivor has all the writes in m-1's unreadable WAL.
    hosts.until_waiting(1, super::split_brain::FENCED).await;
    hosts.lose_data(&[1, 2]);
    hosts.start(&[1, 2]);
    hosts.until_ready(&[0, 1, 2]).await;
    hosts.check(&[0, 1, 2], &["first"]).await;
}

#[tokio::test]
async fn one_intact_member_heals_two_others() {
    let mut hosts = Hosts::bootstrapped(3, &[]).await;
    let ids = hosts.ids().await;
    hosts.kill(&[0]);
    hosts.damage(1, "store/CURRENT");
    hosts.damage(2, SEGMENT);
    hosts.start(&[1, 2]);
    hosts.until_waiting(1, "until a peer can provide a snapshot").await;
    assert!(!hosts.file(1, "store.lost-1").exists());
    hosts.start(&[0]);
    hosts.until_ready(&[0, 1, 2]).await;
    hosts.check(&[0, 1, 2], &["first"]).await;
    assert_eq!(hosts.ids().await[..2], ids[..2]);
    assert!(hosts.file(1, "store.lost-1").exists());
}

/// m-2 responds to polls at its URL in `--initial-cluster`, so m-1 attempts a repair. But m-1 requests the snapshot at
/// the URL in the member list, where nothing listens.
#[tokio::test]
async fn a_repair_that_finds_no_snapshot_does_not_count() {
    let mut hosts = Hosts::bootstrapped(3, &[FAST]).await;
    let url = format!("http://127.0.0.1:{}", free_port());
    let update = pb::MemberUpdateRequest { id: hosts.ids().await[2], peer_ur_ls: vec![url.clone()] };
    let mut client = ClusterClient::new(channel(&hosts.launches[1].client_url()));
    retry_until_ok(async || client.member_update(update.clone()).await).await;
    let (members, state) = (hosts.file(1, "members.json"), hosts.file(1, "auto.json"));
    let contains = |file: &Path, text: &str| fs::read_to_string(file).is_ok_and(|saved| saved.contains(text));
    until("m-1 has saved the URL", async || contains(&members, &url)).await;
    hosts.kill(&[0]);
    hosts.damage(1, "store/CURRENT");
    hosts.start(&[1]);
    hosts.until_logged(1, "no other member can provide a snapshot yet").await;
    until("no repair is recorded", async || contains(&state, r#""repairs":[]"#)).await;
}

/// If m-2 voted again, m-1 would become a second leader of the same term, without the key `second`.
#[tokio::test]
async fn a_member_with_an_outdated_wal_does_not_vote_again() {
    let mut hosts = Hosts::bootstrapped(3, &[FAST]).await;
    hosts.forget_a_vote(&["wal", "store"]).await;
    hosts.kill(&[0]);
    assert!(hosts.start_until_failure(2, &["--initial-cluster-state=existing"]).await.contains(LACKS_VOTE));
    hosts.start(&[1, 2]);
    hosts.until_waiting(2, LACKS_VOTE).await;
    hosts.start(&[0]);
    hosts.until_ready(&[0, 1, 2]).await;
    hosts.check(&[0, 1, 2], &["first", "second"]).await;
}

#[tokio::test]
async fn peers_remember_a_vote_that_an_old_directory_lacks() {
    let mut hosts = Hosts::bootstrapped(3, &[FAST]).await;
    hosts.forget_a_vote(&[""]).await;
    // Wait until m-0 notices that it has no majority. Until then, it responds late to polls because it tries to confirm
    // its leader, and a restarting member waits only briefly for responses.
    hosts.until_waiting(0, "no majority").await;
    hosts.start(&[2]);
    hosts.until_waiting(2, LACKS_VOTE).await;
    hosts.start(&[1]);
    hosts.until_ready(&[0, 1, 2]).await;
    hosts.check(&[0, 1, 2], &["first", "second"]).await;
}

#[tokio::test]
async fn an_old_directory_that_lacks_entries_heals() {
    let mut hosts = Hosts::bootstrapped(3, &[FAST]).await;
    hosts.stop_cleanly(2).await;
    let old = hosts.copy_of(2);
    hosts.start_until_ready(&[2]).await;
    hosts.put(2, "second").await;
    hosts.put(2, "third").await;
    hosts.roll_back(2, &old, &[""]);
    hosts.start_until_ready(&[2]).await;
    hosts.check(&[0, 1, 2], &["first", "second", "third"]).await;
}

#[tokio::test]
async fn unreadable_files_heal() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let Some(library) = library_or_skip("unreadable_files_heal", "bad_disk", dir.path()) else { return };
    let mut hosts = Hosts::bootstrapped(3, &[FAST]).await;
    let host_dir = hosts.launches[2].folder.path();
    bad_disk::inject(host_dir, "unreadable-if-sticky", "data");
    hosts.launches[2].variables = bad_disk::variables(&library, host_dir);
    for (name, repair) in [(DATABASE, "restored the lost store"), (SEGMENT, "will rejoin with a new ID")] {
        hosts.stop_cleanly(2).await;
        fs::set_permissions(hosts.file(2, name), Permissions::from_mode(0o1600)).expect("the file exists");
        hosts.start_until_ready(&[2]).await;
        hosts.until_logged(2, repair).await;
        hosts.check(&[0, 1, 2], &["first"]).await;
    }
}

/// Startup does not read the corrupted values, so the member finds the corruption while it is running.
#[tokio::test]
async fn a_running_member_repairs_its_store() {
    let mut hosts = Hosts::bootstrapped(3, &[FAST]).await;
    hosts.fill_a_block_file().await;
    hosts.stop_cleanly(2).await;
    flip(&hosts.file(2, "store/blocks-0/1"), 8 << 10);
    hosts.start(&[2]);
    hosts.until_logged(2, "restarting to repair it").await;
    hosts.until_logged(2, "restored the lost store").await;
    hosts.until_ready(&[2]).await;
    hosts.check(&[0, 1, 2], &["first"]).await;
}

#[tokio::test]
async fn a_transient_fault_on_all_members_needs_no_repair() {
    let mut hosts = Hosts::bootstrapped(3, &[FAST]).await;
    hosts.fill_a_block_file().await;
    hosts.check(&[0, 1, 2], &["first"]).await;
    let files = [0, 1, 2].map(|host| hosts.file(host, "store/blocks-0/1"));
    for host in 0..3 {
        hosts.stop_cleanly(host).await;
    }
    for (host, file) in files.iter().enumerate() {
        flip(file, 8 << 10);
        hosts.start(&[host]);
        hosts.until_logged(host, "restarting to repair it").await;
        hosts.kill(&[host]);
        flip(file, 8 << 10);
    }
    hosts.start_until_ready(&[0, 1, 2]).await;
    hosts.check(&[0, 1, 2], &["first"]).await;
}

#[tokio::test]
async fn damaged_data_is_deleted_if_its_repair_needs_the_space() {
    let mut hosts = Hosts::new(3, 3, &[FAST]);
    let Some(disk) = SmallDisk::mount("room for a repair", &hosts.launches[2].data_dir(), 200) else {
        return;
    };
    hosts.start_until_ready(&[0, 1, 2]).await;
    hosts.put(0, "first").await;
    let old_member = hosts.set_aside_dir(2, hosts.ids().await[2]);
    for (name, aside) in [("store/CURRENT", hosts.file(2, "store.lost-1")), (SEGMENT, old_member)] {
        hosts.damage(2, name);
        // This file uses as much disk space as a large store would.
        fs::write(hosts.file(2, "store/values"), vec![7; 80 << 20]).expect("the disk has room");
        hosts.start_until_ready(&[2]).await;
        hosts.check(&[0, 1, 2], &["first"]).await;
        assert!(!aside.exists(), "{}", hosts.logs());
    }
    hosts.kill(&[2]);
    drop(disk);
}

#[tokio::test]
async fn a_member_without_persisted_state_waits_for_its_peers() {
    let mut hosts = Hosts::bootstrapped(3, &[FAST]).await;
    let ids = hosts.ids().await;
    hosts.kill(&[1, 2]);
    // Flipping this bit changes a digit of the ID in `auto.json`.
    flip(&hosts.file(1, "auto.json"), 10);
    fs::remove_file(hosts.file(2, "auto.json")).expect("it has notes");
    hosts.start(&[1, 2]);
    hosts.until_waiting(1, "auto.json is damaged").await;
    hosts.until_waiting(2, "auto.json is missing").await;
    hosts.launches[1].more_flags.push("--initial-cluster-state=existing".to_owned());
    hosts.start(&[1]);
    hosts.until_ready(&[0, 1, 2]).await;
    assert_eq!(hosts.ids().await, ids);
}

#[tokio::test]
async fn a_single_member_stops_with_the_remedy() {
    let mut hosts = Hosts::new(1, 1, &[]);
    hosts.start_until_ready(&[0]).await;
    for name in ["store/CURRENT", SEGMENT] {
        hosts.damage(0, name);
        let log = hosts.start_until_failure(0, &[]).await;
        assert!(log.lines().last().is_some_and(|line| line.contains("restore a snapshot")), "{log}");
    }
}
