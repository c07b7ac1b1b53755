//! Migrates a single-member cluster from etcd to Decklog and back.

use std::fs;
use std::os::unix::fs::symlink;
use std::process::Command;

use decklog::internal::wire::etcdserverpb::HashKvRequest;
use decklog::internal::wire::etcdserverpb::maintenance_client::MaintenanceClient;

use super::{Etcd, Load, as_decklog, assert_has_keys, convert, copy_of, names_in, run, tool};
use crate::support::peers::peer_or_skip;
use crate::support::server::{Launch, Server, decklog_program};

/// Flags that delay etcd's backend commits, so that its database lacks all writes since startup.
const LATE_DATABASE: [&str; 2] = ["--backend-batch-interval=1h", "--backend-batch-limit=1000000"];

/// Migrates a member to Decklog, runs the etcdctl command `change`, and migrates it back. Checks that Decklog serves
/// what etcd would, and that etcd then serves the change. Returns the contents before the change.
async fn round_trip(etcd: &Etcd, launch: &Launch, change: &str) -> Vec<String> {
    let expected = etcd.contents_after_start(&copy_of(launch)).await;
    let server = Server::launch(as_decklog(launch, &["--take-over"])).await;
    assert_eq!(etcd.contents(launch), expected);
    etcd.ctl(launch, change);
    let changed = etcd.contents(launch);
    assert_ne!(changed, expected);
    server.kill();
    assert!(convert("export", launch).contains("old and new data have HashKV"));
    let server = Server::launch(launch.clone()).await;
    assert_eq!(etcd.contents(launch), changed);
    etcd.ctl(launch, "put after export");
    server.kill();
    expected
}

#[tokio::test]
async fn member_killed_under_load_keeps_acknowledged_writes() {
    let Some(etcd) = Etcd::or_skip("member_killed_under_load_keeps_acknowledged_writes") else { return };
    let server = Server::launch(etcd.launch(&["--snapshot-count=150", "--wal-dir=log-disk"])).await;
    let (launch, load) = (server.launch.clone(), Load::start(&[&server], 700));
    load.wait_for_more(200).await;
    let lease = etcd.ctl(&launch, "lease grant 9000");
    etcd.ctl(&launch, &format!("put leased 1 --lease={}", lease.split(' ').nth(1).expect("an id")));
    etcd.ctl(&launch, "compact 100");
    load.wait_for_more(200).await;
    server.kill();
    let keys = load.finish().await;
    assert_has_keys(&round_trip(&etcd, &launch, "del leased").await, &keys);
    // The second import finds the directories that the first round trip left.
    round_trip(&etcd, &launch, "put again 1").await;
    let kept = ["member", "member.decklog-1", "member.decklog-2", "member.etcd-1", "member.etcd-2"];
    assert_eq!(names_in(&launch.data_dir()), kept);
    let log = names_in(&launch.folder.path().join("log-disk"));
    assert_eq!(log.iter().filter(|name| name.ends_with(".wal")).count(), 1, "{log:?}");
    assert!(log.contains(&"etcd-2".to_owned()) && log.contains(&"decklog-2".to_owned()), "{log:?}");
}

/// Pins the format of `member/decklog-incarnation`, in which an export saves the data directory's random ID. An import
/// reuses that ID only if the file has the same member ID.
#[tokio::test]
async fn an_import_takes_the_incarnation_of_the_export() {
    let server = Server::start(decklog_program(), &[]).await;
    let launch = server.stop().await;
    let identity = |field: &str| {
        let text = fs::read(launch.data_dir().join("member/decklog.json")).expect("the identity exists");
        let fields: serde_json::Value = serde_json::from_slice(&text).expect("the identity is JSON");
        fields[field].as_str().expect("the field is a text").to_owned()
    };
    let [cluster, member, first] = ["cluster", "member", "birth"].map(identity);
    let file = launch.data_dir().join("member/decklog-incarnation");
    convert("export", &launch);
    assert_eq!(fs::read_to_string(&file).expect("the file exists"), format!("{cluster} {member} {first}\n"));
    convert("import", &launch);
    assert_eq!(identity("birth"), first);
    convert("export", &launch);
    fs::write(&file, format!("{cluster} 0000000000000007 {first}\n")).expect("the file is writable");
    convert("import", &launch);
    assert_ne!(identity("birth"), first);
}

#[tokio::test]
async fn refused_writes_in_the_log_stay_refused() {
    let Some(mut etcd) = Etcd::or_skip("refused_writes_in_the_log_stay_refused") else { return };
    let server = Server::launch(etcd.launch(&LATE_DATABASE)).await;
    let launch = server.launch.clone();
    let setup = "user add root:r, user grant-role root root, user add ann:a, role add own, user grant-role ann own, \
                 role grant-permission own --prefix readwrite ann/, lease grant 9000, auth enable";
    setup.split(", ").for_each(|words| drop(etcd.ctl(&launch, words)));
    etcd.ctl(&launch, "--user=ann:a put ann/allowed 1");
    for refused in ["--user=ann:a put forbidden 1", "--user=root:r put no-lease 1 --lease=7"] {
        assert_ne!(etcd.try_ctl(&launch, refused).code, Some(0));
    }
    server.kill();
    etcd.login = vec!["--user=root:r"];
    let contents = round_trip(&etcd, &launch, "user add bob:b").await;
    let has = |key: &str| contents.iter().any(|line| line == key);
    assert!(has("ann/allowed") && !has("forbidden") && !has("no-lease"), "{contents:?}");
    let _server = Server::launch(as_decklog(&launch, &["--take-over"])).await;
    etcd.login.clear();
    etcd.ctl(&launch, "--user=ann:a put ann/later 1");
    assert!(etcd.try_ctl(&launch, "--user=bob:b get ann/later").stderr_text().contains("permission denied"));
}

#[tokio::test]
async fn full_member_keeps_its_alarm() {
    let Some(etcd) = Etcd::or_skip("full_member_keeps_its_alarm") else { return };
    let server = Server::launch(etcd.launch(&["--quota-backend-bytes=1000000"])).await;
    let keys = Load::start(&[&server], 20_000).finish().await;
    let mut launch = server.kill();
    launch.more_flags.push("--quota-backend-bytes=100000000".to_owned());
    let contents = round_trip(&etcd, &launch, "alarm disarm").await;
    assert_has_keys(&contents, &keys);
    assert!(contents.iter().any(|line| line.contains("NOSPACE")), "{contents:?}");
}

#[tokio::test]
async fn stopped_member_converts_once_and_keeps_links() {
    let Some(etcd) = Etcd::or_skip("stopped_member_converts_once_and_keeps_links") else { return };
    let server = Server::launch(etcd.launch(&[])).await;
    let (launch, data) = (server.launch.clone(), server.launch.data_dir());
    for words in ["put a 1", "put b 2", "del a", "del b", "compact 5"] {
        etcd.ctl(&launch, words);
    }
    let expected = etcd.contents(&launch);
    server.stop().await;
    let disk = launch.folder.path().join("log-disk");
    fs::rename(data.join("member/wal"), &disk).expect("the log can be moved");
    symlink(&disk, data.join("member/wal")).expect("the link is created");

    assert!(convert("import --dry-run", &launch).ends_with("data can be converted for Decklog\n"));
    assert_eq!(names_in(&data), ["member"]);
    assert!(convert("import", &launch).contains("member.etcd-1\n"));
    assert_eq!(convert("import", &launch), "data is ready for Decklog\n");
    assert!(data.join("member/wal").is_symlink());
    assert_eq!(etcd.contents_after_start(&as_decklog(&launch, &[])).await, expected);
    assert!(convert("export --dry-run", &launch).ends_with("data can be converted for etcd\n"));
    assert_eq!(names_in(&data), ["member", "member.etcd-1"]);
    convert("export --to=3.5", &launch);
    assert_eq!(convert("export", &launch), "data is ready for etcd\n");
    assert_eq!(etcd.contents_after_start(&launch).await, expected);
}

/// Without `--data-dir`, a restore by etcdctl 3.5 writes to `NAME.etcd`. Decklog must serve that directory without
/// `--data-dir` or `--take-over`.
#[tokio::test]
async fn restored_directory_needs_no_flag() {
    let Some(etcd) = Etcd::or_skip("restored_directory_needs_no_flag") else { return };
    let Some(etcdutl) = peer_or_skip("restored_directory_needs_no_flag", "etcdutl") else { return };
    let server = Server::launch(etcd.launch(&["--data-dir="])).await;
    let (launch, directory) = (server.launch.clone(), server.launch.folder.path().to_owned());
    etcd.ctl(&launch, "put a 1");
    etcd.ctl(&launch, &format!("snapshot save {}", directory.join("saved").display()));
    server.kill();
    let (_, decklog) = Server::spawn(as_decklog(&launch, &[])).ended().await;
    assert!(
        decklog.log().contains("one.etcd holds data of etcd; start with --take-over"),
        "{}",
        decklog.log()
    );

    fs::remove_dir_all(directory.join("one.etcd")).expect("etcd has made this directory");
    let words = "snapshot restore saved --name=one --data-dir=one.etcd --bump-revision=1000 --mark-compacted";
    let url = launch.peer_url();
    let urls = [format!("--initial-cluster=one={url}"), format!("--initial-advertise-peer-urls={url}")];
    assert_eq!(
        run(Command::new(etcdutl).args(words.split(' ')).args(urls).current_dir(&directory)).code,
        Some(0)
    );
    let expected = etcd.contents_after_start(&copy_of(&launch)).await;
    assert_eq!(etcd.contents_after_start(&decklog).await, expected);
    assert!(expected.contains(&"\"Revision\" : 1002".to_owned()) && !directory.join("one.decklog").exists());
}

/// The fixture is an etcd 3.5 member that the first release with format 7 imported. Its cluster also has a learner,
/// which never ran.
#[tokio::test]
async fn stored_directory_with_entries_of_etcd_opens() {
    let launch = Launch::new(decklog_program(), &[]);
    let archive = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/system/conversion/imported.tar.gz");
    assert_eq!(
        run(Command::new("tar").args(["-xzf", archive]).current_dir(launch.folder.path())).code,
        Some(0)
    );
    let server = Server::launch(launch).await;
    let response =
        MaintenanceClient::new(server.channel.clone()).hash_kv(HashKvRequest { revision: 0 }).await;
    let response = response.expect("a hash").into_inner();
    // The values of etcd before the import.
    assert_eq!((response.hash_revision, response.hash), (4, 1_562_576_432));
    assert!(convert("export", &server.stop().await).contains("members: 2"));
}

/// The first releases kept their files directly in the data directory, without `member/`.
#[tokio::test]
async fn directory_of_a_first_release_is_exported() {
    let Some(etcd) = Etcd::or_skip("directory_of_a_first_release_is_exported") else { return };
    let server = Server::start(decklog_program(), &super::FAST_FLAGS).await;
    etcd.ctl(&server.launch, "put a 1");
    let expected = etcd.contents(&server.launch);
    let launch: Launch = server.kill();
    let (data, member) = (launch.data_dir(), launch.data_dir().join("member"));
    fs::remove_dir_all(member.join("snap")).expect("the folder exists");
    for name in names_in(&member) {
        fs::rename(member.join(&name), data.join(&name)).expect("the entry can be moved");
    }
    fs::remove_dir(member).expect("the folder is empty");
    // etcd can start next to these files, as an empty member. A conversion must not replace the real data with that
    // member.
    let both = copy_of(&launch);
    Server::launch(etcd.as_etcd(&both)).await.kill();
    for words in ["import", "export"] {
        assert!(run(&mut tool(words, &both)).stderr_text().contains("holds two members"));
    }
    convert("export", &launch);
    assert_eq!(names_in(&data), ["member", "member.decklog-1"]);
    assert_eq!(etcd.contents_after_start(&etcd.as_etcd(&launch)).await, expected);
    assert_eq!(etcd.contents_after_start(&as_decklog(&launch, &["--take-over"])).await, expected);
}

#[tokio::test]
async fn mistaken_conversions_report_their_remedy() {
    let launch = Server::start(decklog_program(), &[]).await.stop().await;
    let run = |words: &[&str], directory: &std::path::Path| {
        let output = std::process::Command::new(decklog_program()).args(words).arg(directory).output();
        let output = output.expect("the program starts");
        (output.status.success(), String::from_utf8_lossy(&output.stderr).into_owned())
    };
    for _ in 0..2 {
        assert!(run(&["export", "--to=3.6"], &launch.data_dir()).0);
    }
    let (is_exported, text) = run(&["export", "--to=3.5"], &launch.data_dir());
    assert!(!is_exported && text.contains("already in etcd 3.6"), "{text}");
    let urls = ["--listen-client-urls=http://127.0.0.1:0", "--advertise-client-urls=http://127.0.0.1:1"];
    let start = [&urls[..], &["--listen-peer-urls=http://127.0.0.2:0", "--take-over", "--data-dir"]].concat();
    let (has_started, text) = run(&start, &launch.data_dir().join("member"));
    assert!(!has_started && text.contains("set --data-dir to its parent"), "{text}");
}

#[tokio::test]
async fn dry_run_reports_calls_that_need_a_login() {
    let Some(etcd) = Etcd::or_skip("dry_run_reports_calls_that_need_a_login") else { return };
    let launch = etcd.launch(&[]);
    for words in ["user add root:r", "auth enable"] {
        let server = Server::launch(launch.clone()).await;
        etcd.ctl(&launch, words);
        server.stop().await;
        let output = convert("import --dry-run", &launch);
        assert_eq!(
            output.contains("all lease requests require authentication"),
            words == "auth enable",
            "{output}"
        );
    }
}
