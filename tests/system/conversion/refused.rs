//! Checks that data directories that cannot be converted stay unchanged. A torn last write does not count as
//! corruption.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use super::{Etcd, as_decklog, convert, copy_of, names_in, run, tool};
use crate::support::directories::copy_tree;
use crate::support::http_client;
use crate::support::server::{Launch, Server};
use crate::support::small_disk::SmallDisk;
use crate::support::until::until;

const SEGMENT: &str = "member/wal/0000000000000000-0000000000000000.wal";
const DATABASE: &str = "member/snap/db";
/// The records of these tests are within this part of a segment.
const USED_BYTES: usize = 64 << 10;
const SECOND_RECORD: u64 = 16;

fn assert_refused(words: &str, launch: &Launch, text: &str) {
    let before = names_in(&launch.data_dir());
    let output = run(&mut tool(words, launch));
    let last = output.stderr_text().lines().last().unwrap_or_default().to_owned();
    assert!(
        output.code == Some(1) && last.starts_with("decklog: ") && last.contains(text),
        "{text:?}: {last}"
    );
    assert_eq!(names_in(&launch.data_dir()), before);
}

fn open(path: &Path) -> File {
    File::options().read(true).write(true).open(path).expect("the file exists")
}

/// The offset of a text in the first segment.
fn offset_of(launch: &Launch, text: &str) -> u64 {
    let mut bytes = vec![0; USED_BYTES];
    open(&launch.data_dir().join(SEGMENT)).read_exact_at(&mut bytes, 0).expect("the segment is long");
    bytes.windows(text.len()).position(|part| part == text.as_bytes()).expect("the log has the text") as u64
}

fn snap_file(data: &Path) -> PathBuf {
    let names = names_in(&data.join("member/snap"));
    data.join("member/snap").join(names.iter().rfind(|name| name.ends_with(".snap")).expect("a snapshot"))
}

#[tokio::test]
async fn running_members_are_refused() {
    let Some(etcd) = Etcd::or_skip("running_members_are_refused") else { return };
    let server = Server::launch(etcd.launch(&[])).await;
    assert_refused("import", &server.launch, "is in use by another process");
    let server = Server::launch(as_decklog(&server.kill(), &["--take-over"])).await;
    assert_refused("export", &server.launch, "is in use by another process");
    let launch = server.kill();
    fs::remove_dir_all(launch.data_dir().join("member")).expect("the folder exists");
    assert_refused("import", &launch, "contains no etcd or Decklog data");
}

#[tokio::test]
async fn damaged_files_are_refused() {
    let Some(etcd) = Etcd::or_skip("damaged_files_are_refused") else { return };
    let launch = Server::launch(etcd.launch(&["--snapshot-count=4"])).await.stop().await;
    let early = copy_of(&launch);
    let server = Server::launch(launch.clone()).await;
    (0..12).for_each(|number| drop(etcd.ctl(&launch, &format!("put key-{number} 1"))));
    server.stop().await;
    let middle = offset_of(&launch, "key-5");
    let copy = |from: &Path, to: &Path| fs::copy(from, to).map(drop);
    type Damage<'a> = &'a dyn Fn(&Path) -> std::io::Result<()>;
    let cases: [(Damage, &str); 9] = [
        (&|data| open(&data.join(SEGMENT)).write_all_at(b"K", middle), "has a wrong checksum"),
        (&|data| open(&data.join(SEGMENT)).write_all_at(&[1], SECOND_RECORD + 2), "has a wrong length"),
        (&|data| open(&data.join(SEGMENT)).set_len(middle), "they are from different times"),
        (&|data| copy(&early.data_dir().join(SEGMENT), &data.join(SEGMENT)), "they are from different times"),
        (
            &|data| copy(&early.data_dir().join(DATABASE), &data.join(DATABASE)),
            "they are from different times",
        ),
        (
            &|data| fs::write(data.join("member/wal/0000000000000002-0000000000000063.wal"), ""),
            "before it is missing",
        ),
        (&|data| fs::remove_file(data.join(SEGMENT)), "if etcd ran with --wal-dir"),
        (&|data| open(&data.join(DATABASE)).set_len(9000), "the file is truncated"),
        (&|data| fs::remove_file(data.join(DATABASE)), "member/snap/db"),
    ];
    for (damage, text) in cases {
        let damaged = copy_of(&launch);
        damage(&damaged.data_dir()).expect("the file can be changed");
        assert_refused("import", &damaged, text);
    }
}

#[tokio::test]
async fn lost_snap_file_is_replaced_by_an_earlier_one() {
    let Some(etcd) = Etcd::or_skip("lost_snap_file_is_replaced_by_an_earlier_one") else { return };
    let server = Server::launch(etcd.launch(&["--snapshot-count=4"])).await;
    (0..12).for_each(|number| drop(etcd.ctl(&server.launch, &format!("put key-{number} 1"))));
    let expected = etcd.contents(&server.launch);
    let launch = server.stop().await;
    let (missing, damaged) = (copy_of(&launch), copy_of(&launch));
    fs::remove_file(snap_file(&missing.data_dir())).expect("the file exists");
    open(&snap_file(&damaged.data_dir())).write_all_at(b"#", 99).expect("the file can be changed");
    for launch in [&missing, &damaged] {
        assert_eq!(etcd.contents_after_start(&as_decklog(launch, &["--take-over"])).await, expected);
    }
    // The WAL of an export begins at its only snapshot.
    convert("export --to=3.5", &damaged);
    open(&snap_file(&damaged.data_dir())).set_len(0).expect("the file can be changed");
    assert_refused("import", &damaged, "no earlier .snap file can replace it");
}

#[tokio::test]
async fn v2_writes_that_leave_no_key_are_ignored() {
    let Some(etcd) = Etcd::or_skip("v2_writes_that_leave_no_key_are_ignored") else { return };
    let server = Server::launch(etcd.launch(&["--enable-v2"])).await;
    let send = |requests: &[(&str, &str)]| {
        for (method, path) in requests {
            http_client::send(server.launch.client_port, method, &format!("/v2/keys/{path}"));
        }
    };
    send(&[("DELETE", "missing"), ("PUT", "missing?value=1&prevExist=true"), ("PUT", "caf%E9?value=%E9")]);
    send(&[("POST", "queue?value=1"), ("PUT", "lock?value=mine"), ("PUT", "folder?dir=true")]);
    send(&[("DELETE", "caf%E9"), ("DELETE", "queue?recursive=true")]);
    send(&[("DELETE", "lock?prevValue=other"), ("DELETE", "?recursive=true")]);
    assert_refused("import", &copy_of(&server.launch), "holds 1 keys of the v2 API, such as \"/lock\"");
    send(&[("DELETE", "lock?prevValue=mine"), ("PUT", "short?value=1&ttl=1")]);
    let port = server.launch.client_port;
    until("the key expires", async || http_client::get(port, "/v2/keys/short").status == 404).await;
    convert("import", &server.kill());
}

#[tokio::test]
async fn export_refuses_a_url_that_crashes_etcd() {
    let Some(etcd) = Etcd::or_skip("export_refuses_a_url_that_crashes_etcd") else { return };
    let launch = as_decklog(&etcd.launch(&[]), &[]);
    let set_url = async |url: &str| {
        let server = Server::launch(launch.clone()).await;
        let id = etcd.ctl(&launch, "member list").split(',').next().expect("an id").to_owned();
        let mut command = Command::new(&launch.program);
        command.args([
            "ctl",
            "--endpoints",
            &launch.client_url(),
            "member",
            "update",
            &id,
            "--peer-urls",
            url,
        ]);
        assert_eq!(run(&mut command).code, Some(0));
        server.stop().await;
    };
    set_url("http://[::1%lo]:2380").await;
    assert_refused("export", &launch, "etcd would crash on the peer URL");
    set_url("http://[::1%25lo]:2380").await;
    convert("export", &launch);
}

#[tokio::test]
async fn unfinished_last_write_is_dropped() {
    let Some(etcd) = Etcd::or_skip("unfinished_last_write_is_dropped") else { return };
    let server = Server::launch(etcd.launch(&["--backend-batch-interval=1h"])).await;
    etcd.ctl(&server.launch, "put whole 1");
    etcd.ctl(&server.launch, &format!("put torn {}", "x".repeat(3000)));
    let launch = server.kill();
    let sector = offset_of(&launch, "torn").next_multiple_of(512);
    open(&launch.data_dir().join(SEGMENT)).write_all_at(&[0; 512], sector).expect("the file can be changed");
    let expected = etcd.contents_after_start(&copy_of(&launch)).await;
    assert!(expected.contains(&"whole".to_owned()) && !expected.contains(&"torn".to_owned()));
    assert!(convert("import", &launch).contains("incomplete write at the end of the WAL"));
    assert_eq!(etcd.contents_after_start(&as_decklog(&launch, &[])).await, expected);
}

#[tokio::test]
async fn v2_keys_are_reported() {
    let Some(etcd) = Etcd::or_skip("v2_keys_are_reported") else { return };
    // The key is first in etcd's WAL, and later in a snapshot.
    let server = Server::launch(etcd.launch(&["--enable-v2", "--snapshot-count=10"])).await;
    let request = "PUT /v2/keys/old/key?value=1 HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n";
    assert_eq!(
        http_client::raw(server.launch.client_port, request.as_bytes()).expect("an answer").status,
        201
    );
    let launch = server.stop().await;
    assert_refused("import", &launch, "keys of the v2 API, such as \"/old/key\"");
    let server = Server::launch(launch.clone()).await;
    (0..12).for_each(|_| drop(etcd.ctl(&launch, "put a 1")));
    server.stop().await;
    assert_refused("import --dry-run", &launch, "keys of the v2 API, such as \"/old/key\"");
}

#[tokio::test]
async fn small_disk_is_refused_before_the_work() {
    let Some(etcd) = Etcd::or_skip("small_disk_is_refused_before_the_work") else { return };
    let (source, launch) = (Server::launch(etcd.launch(&[])).await.stop().await, etcd.launch(&[]));
    let Some(disk) = SmallDisk::mount("small_disk_is_refused_before_the_work", &launch.data_dir(), 120)
    else {
        return;
    };
    copy_tree(&source.data_dir(), &disk.path);
    assert_refused("import --dry-run", &launch, "MiB of free space");
    assert_refused("import", &launch, "MiB of free space");
}
