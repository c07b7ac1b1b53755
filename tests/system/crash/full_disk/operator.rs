//! The server's own data fills the disk. An operator frees space with etcdctl alone.

use std::fs;
use std::path::Path;
use std::process::Command;

use super::{SmallDisk, Writer, wait_until_writable};
use crate::crash::process::Member;
use crate::support::peers::peer_or_skip;

const REFUSALS: u32 = 5;

/// Returns the output of etcdctl. Panics if it fails.
fn etcdctl(binary: &Path, member: &Member, args: &[&str]) -> String {
    let output = Command::new(binary)
        .arg(format!("--endpoints={}", member.client_url()))
        .args(["--command-timeout=60s"])
        .args(args)
        .env("ETCDCTL_API", "3")
        .output()
        .expect("etcdctl runs");
    let printed = String::from_utf8_lossy(&output.stdout).into_owned();
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "etcdctl {args:?}: {printed}{errors}");
    printed
}

/// Prints the free space, and the size of the `ballast` file, which reserves space for recovery from a full disk.
fn print_free_space(disk: &SmallDisk, when: &str) {
    let free = rustix::fs::statvfs(&disk.path).map_or(0, |found| found.f_bavail * found.f_frsize);
    let ballast = fs::metadata(disk.path.join("data/member/store/ballast")).map_or(0, |found| found.len());
    println!("{when}: {} KiB free, {} KiB of ballast", free >> 10, ballast >> 10);
}

#[tokio::test]
async fn operator_frees_space_with_etcdctl_alone() {
    let test = "operator_frees_space_with_etcdctl_alone";
    let Some(binary) = peer_or_skip(test, "etcdctl") else { return };
    let temp_dir = tempfile::tempdir().expect("a temporary folder can be created");
    let Some(disk) = SmallDisk::mount(test, &temp_dir.path().join("small"), 160) else { return };
    let member = Member::new(&disk.path.join("data"));
    let process = member.start().await;
    let mut writer = Writer::default();
    for _ in 0..2 {
        // A few writes may succeed after the first refusal.
        for _ in 0..REFUSALS {
            writer.put_until_refused(&process, false).await;
        }
        writer.check(&process).await;
        print_free_space(&disk, "full");
        etcdctl(&binary, &member, &["get", "key-", "--prefix", "--keys-only"]);
        etcdctl(&binary, &member, &["del", "key-", "--prefix"]);
        let status = etcdctl(&binary, &member, &["endpoint", "status", "--write-out=fields"]);
        let revision = status.lines().find_map(|line| line.strip_prefix("\"Revision\" : "));
        print_free_space(&disk, "deleted");
        etcdctl(&binary, &member, &["compact", revision.expect("a status has a revision"), "--physical"]);
        print_free_space(&disk, "compacted");
        etcdctl(&binary, &member, &["defrag"]);
        print_free_space(&disk, "defragmented");
        writer.pairs.clear();
        wait_until_writable(&mut writer, &process).await;
        for _ in 0..300 {
            writer.put(&process).await.expect("there is space");
        }
        writer.check(&process).await;
    }
}
