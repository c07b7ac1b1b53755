//! Tests `decklog resize`: the cluster stores a desired size, and its leader removes the members whose ordinals do not
//! fit that size.

mod hook;
mod pre_stop;

use std::fs;
use std::path::Path;
use std::process::Command;

use crate::cluster::members::{Acknowledged, Cluster, Options};
use crate::cluster::membership::{add_despite_elections, add_member, list_members};
use crate::support::captured::CapturedProcess;
use crate::support::peers::peer_or_skip;
use crate::support::server::{Launch, Server, decklog_program};
use crate::support::until::{LIMIT, until};

/// Runs `decklog` with the space-separated `args`, and checks that it exits with `code` and that its output contains
/// `part`. Returns the output.
pub async fn expect(args: &str, code: i32, part: &str) -> String {
    let mut command = Command::new(decklog_program());
    command.args(args.split(' '));
    // The network between the members runs on this thread.
    let output = tokio::task::spawn_blocking(move || CapturedProcess::run(&mut command, "", LIMIT)).await;
    let output = output.expect("no panic").expect("the command ends");
    let text = output.stdout_text() + &output.stderr_text();
    assert!(output.code == Some(code) && text.contains(part), "{args}: {:?}: {text}", output.code);
    text
}

async fn names(cluster: &Cluster, member: usize) -> String {
    let mut names: Vec<_> = list_members(cluster, member).await.into_iter().map(|one| one.name).collect();
    names.sort_unstable();
    names.join(" ")
}

/// Returns the settings for a single-member cluster whose member is called `name`.
fn launch_named(binary: &Path, name: &str) -> Launch {
    let mut launch = Launch::new(binary, &[]);
    launch.more_flags =
        vec![format!("--name={name}"), format!("--initial-cluster={name}={}", launch.peer_url())];
    launch
}

#[tokio::test]
async fn a_busy_cluster_shrinks_and_its_leader_goes_last() {
    let mut cluster = Cluster::start(5).await;
    let all = format!("--endpoints={}", cluster.urls().iter().rev().cloned().collect::<Vec<_>>().join(","));
    cluster.transfer_leadership_to(4).await;
    let mut acknowledged = Acknowledged::from([("before".to_owned(), cluster.put_at(4, "before", "").await)]);
    // `--wait=none` simulates an interrupted command. The cluster continues the resize by itself.
    expect(&format!("resize 3 --wait=none {all}"), 0, "The desired size is 3.").await;
    cluster.wait_for_exit(3).await;
    expect(&format!("resize 3 {all}"), 0, "Voters: m0, m1, m2.").await;
    cluster.wait_for_exit(4).await;
    cluster.check_members(&[0, 1, 2], &acknowledged).await;

    // This resize removes the member at the first endpoint that responds.
    cluster.transfer_leadership_to(1).await;
    let args = format!("resize 1 {all}");
    let resize = tokio::spawn(async move { expect(&args, 0, "Voters: m0.").await });
    while !resize.is_finished() {
        let key = format!("key {}", acknowledged.len() % 20);
        acknowledged.insert(key.clone(), cluster.put_at(0, key, "").await);
    }
    assert!(resize.await.expect("it succeeds").contains("Waiting: the leader has yet to remove m1"));
    cluster.check_members(&[0], &acknowledged).await;
}

#[tokio::test]
async fn shrinking_waits_until_the_quorum_is_safe() {
    let mut cluster = Cluster::start_with(3, Options::without_reconfig_check(0).steady()).await;
    let at = format!("--endpoints={}", cluster.urls()[1]);
    cluster.transfer_leadership_to(1).await;
    cluster.kill(0);
    expect(&format!("resize 3 {at}"), 0, "Voters: m0, m1, m2.").await;
    // The timeout is longer than a peer connection needs to count as stable.
    expect(&format!("resize 1 --timeout=7s {at}"), 1, "The size is stored").await;
    assert_eq!(names(&cluster, 1).await, "m0 m1 m2");
    assert!((1..3).any(|member| cluster.log(member).contains("too few of the remaining voters")));
    cluster.launch(0).await;
    until("only the wanted member is left", async || names(&cluster, 0).await == "m0").await;
    cluster.put_at(0, "key", "value").await;
}

#[tokio::test]
async fn the_first_resize_removes_dead_members() {
    let mut cluster = Cluster::start(3).await;
    until("all members have names", async || names(&cluster, 0).await == "m0 m1 m2").await;
    cluster.kill(2);
    cluster.kill(0);
    cluster.launch(0).await;
    cluster.put_at(0, "key", "value").await;
    let at = format!("--endpoints={}", cluster.urls()[0]);
    expect(&format!("resize 2 {at}"), 0, "Voters: m0, m1.").await;
    assert_eq!(cluster.data_format(0), 8);
}

#[tokio::test]
async fn growing_waits_for_voters_and_replicates_the_size() {
    let options = Options::with_flags(&["--strict-reconfig-check=false", "--promote-when-ready"]);
    let mut cluster = Cluster::start_with(1, options).await;
    let at = format!("--endpoints={}", cluster.urls()[0]);
    expect(&format!("resize 2 --wait=removals {at}"), 0, "Voters: m0.").await;
    expect(&format!("resize 2 --timeout=2s {at}"), 1, "these ordinals have yet to join: 1").await;
    let (wanted, url) = cluster.prepare_member().await;
    add_member(&cluster, 0, &url, true).await.expect("the learner is added");
    cluster.launch(wanted).await;
    expect(&format!("resize 2 {at}"), 0, "Voters: m0, m1.").await;

    let (unwanted, url) = cluster.prepare_member().await;
    let added = add_despite_elections(&cluster, 0, &url, true).await.expect("the learner is added");
    assert_eq!(added.len(), 3);
    let _process = cluster.spawn(unwanted);
    until("the learner is removed", async || {
        let members = list_members(&cluster, 0).await;
        assert_eq!(members.iter().filter(|member| !member.is_learner).count(), 2, "{members:?}");
        members.len() == 2
    })
    .await;

    // The size outlasts the loss of the quorum.
    (0..2).for_each(|member| cluster.kill(member));
    cluster.add_flags(wanted, &["--force-new-cluster"]);
    cluster.launch(wanted).await;
    cluster.stop(wanted).await;
    assert!(cluster.launch_of_stopped(wanted).inspect().contains("desired size: 2"));
}

#[tokio::test]
async fn only_root_may_resize() {
    let mut launch = launch_named(decklog_program(), "db-0");
    let (dir, at) = (launch.folder.path().to_owned(), format!("--endpoints={}", launch.client_url()));
    let file = |name: &str, text: &str| {
        fs::write(dir.join(name), text).expect("written");
        format!("password-file={}", dir.join(name).display())
    };
    let (right, wrong) = (file("right", "secret\n"), file("wrong", "guess\n"));
    launch.more_flags.extend([format!("--initial-root-{right}"), "--bcrypt-cost=4".to_owned()]);
    // The command begins before the server exists.
    let mut early = Command::new(decklog_program());
    let early = CapturedProcess::spawn(early.args([
        "resize",
        "1",
        "--command-timeout=500ms",
        &at,
        &format!("--{right}"),
    ]));
    early.wait_for_lines(1, LIMIT).expect("it says why it waits");
    let server = Server::launch(launch).await;
    assert_eq!(early.wait_for_end(LIMIT).expect("it ends").code, Some(0));

    expect(&format!("ctl user add ann:hers --user=root:secret {at}"), 0, "created").await;
    for request in ["3 --wait=none", "--clear"] {
        expect(&format!("resize {request} {at}"), 1, "user name is empty").await;
        expect(&format!("resize {request} {at} --user=ann:hers"), 1, "permission denied").await;
        expect(&format!("resize {request} {at} --{wrong}"), 1, "authentication failed").await;
    }
    expect(&format!("resize 3 {at} --{right} --user=root:secret"), 1, "remove one of them").await;
    expect(&format!("resize 3 {at} --{}", file("empty", "\n")), 1, "it is empty").await;
    expect(&format!("resize 0 {at} --{right}"), 2, "0 is not in 1..=99").await;
    let launch = server.stop().await;
    assert!(launch.inspect().contains("desired size: 1"));
    let server = Server::launch(launch).await;
    expect(&format!("resize --clear {at} --user=root:secret"), 0, "no desired size").await;
    assert!(!server.stop().await.inspect().contains("desired size"));
}

#[tokio::test]
async fn names_must_count_from_0() {
    for (name, cause) in [("main", "main does not end in a number"), ("db-1", "no member has the number 0")] {
        let server = Server::launch(launch_named(decklog_program(), name)).await;
        expect(&format!("resize 1 --timeout=2s --endpoints={}", server.launch.client_url()), 1, cause).await;
        assert!(!server.stop().await.inspect().contains("desired size"));
    }
}

/// The desired size applies to one Decklog cluster only, so it is not carried into a restored cluster or into etcd.
#[tokio::test]
async fn snapshots_and_exports_have_no_size() {
    let Some(etcd) = peer_or_skip("snapshots_and_exports_have_no_size", "etcd") else { return };
    let server = Server::launch(launch_named(decklog_program(), "db-0")).await;
    let at = format!("--endpoints={}", server.launch.client_url());
    expect(&format!("resize 1 {at}"), 0, "The desired size is 1.").await;
    expect(&format!("ctl put key value {at}"), 0, "OK").await;
    let dir = server.launch.folder.path().display().to_string();
    expect(&format!("ctl snapshot save {dir}/saved {at}"), 0, "").await;
    expect(&format!("snapshot restore {dir}/saved --data-dir={dir}/restored"), 0, "").await;
    assert!(!expect(&format!("inspect {dir}/restored"), 0, "1 keys").await.contains("desired size"));

    let mut launch = server.stop().await;
    expect(&format!("export {dir}/data"), 0, "").await;
    launch.program = etcd;
    let server = Server::launch(launch).await;
    expect(&format!("ctl get key {at}"), 0, "value").await;
    expect(&format!("resize 1 {at}"), 1, "the server runs etcd").await;
    let mut launch = server.stop().await;
    launch.program = decklog_program().to_owned();
    launch.more_flags.push("--take-over".to_owned());
    let server = Server::launch(launch).await;
    expect(&format!("resize 1 {at}"), 0, "The desired size is 1.").await;
    expect(&format!("move back --to=3.6 {at}"), 0, "").await;
    expect(&format!("resize 1 {at}"), 1, "run decklog move finish first").await;
    assert!(!server.stop().await.inspect().contains("desired size"));
}

/// The fixture is the directory of a member `db-0` with one key and the size 1.
#[tokio::test]
async fn a_directory_of_format_8_opens() {
    let launch = launch_named(decklog_program(), "db-0");
    let archive = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/system/cluster/resize/format-8.tar.xz");
    fs::create_dir(launch.data_dir()).expect("the folder is created");
    let mut unpack = Command::new("tar");
    unpack.args(["--no-same-owner", "-xJf"]).arg(archive).arg("-C").arg(launch.data_dir());
    assert!(unpack.status().expect("tar is installed").success());
    let server = Server::launch(launch).await;
    expect(&format!("ctl get key --endpoints={}", server.launch.client_url()), 0, "value").await;
    assert!(server.stop().await.inspect().contains("desired size: 1"));
}
