//! Tests that times, variables, units and flags are either read as the user meant them, or explained.

use std::fs;
use std::process::Command;

use decklog::internal::config;

use crate::cluster::backup::{Backup, KEY, put};
use crate::support::captured::{CapturedProcess, Output};
use crate::support::peers::skip_on_this_machine;
use crate::support::ports::free_port;
use crate::support::server::{Server, decklog_program};
use crate::support::until::LIMIT;

/// Runs a shell script with `$0` set to the binary, in new mount and network namespaces. Returns `None` if this user
/// may not create them.
fn run_isolated(test: &str, script: &str) -> Option<Output> {
    let run = |script: &str| {
        let mut command = Command::new("unshare");
        command.args(["--map-root-user", "--mount", "--net", "sh", "-ec", script]).arg(decklog_program());
        CapturedProcess::run(command.env_remove("TZ"), "", LIMIT).expect("the script ends")
    };
    if run("ip link set lo up").code != Some(0) {
        skip_on_this_machine(test, "it needs ip, and the permission to create namespaces");
        return None;
    }
    Some(run(&format!("ip link set lo up\n{script}")))
}

/// Starts `backup follow` for a new directory, and for an endpoint at which nothing listens.
fn follower(backup: &Backup, variables: &[(&str, &str)]) -> CapturedProcess {
    fs::create_dir_all(&backup.url).expect("a directory");
    let mut command = Command::new(decklog_program());
    command.args(["backup", "follow", "--backup-to", &backup.url]).current_dir(backup.dir.path());
    command.env("ETCDCTL_ENDPOINTS", format!("127.0.0.1:{}", free_port()));
    CapturedProcess::spawn(command.envs(variables.iter().copied()))
}

#[tokio::test]
async fn times_are_read_as_people_type_them() {
    let mut backup = Backup::in_dir();
    backup.variables.push(("TZ".into(), "CET-1CEST,M3.5.0,M10.5.0/3".into()));
    for (typed, understood) in [
        ("2019-12-25T14:30:00Z", "2019-12-25 15:30:00.000000 +01:00"),
        ("2019-12-25t14:30:00.25-05:00", "2019-12-25 20:30:00.250000 +01:00"),
        ("2019-12-25 14:30", "2019-12-25 14:30:00.000000 +01:00"),
        (" 2019-07-01 14:30:05 ", "2019-07-01 14:30:05.000000 +02:00"),
        ("2019-12-25 14:30 UTC", "2019-12-25 15:30:00.000000 +01:00"),
        ("2019-12-25 14:30:00 +0200", "2019-12-25 13:30:00.000000 +01:00"),
        ("14:30", " 14:30:00.000000 +0"),
        ("9:05", " 09:05:00.000000 +0"),
        ("Yesterday 14:30", " 14:30:00.000000 +0"),
        ("13:31 UTC", ":31:00.000000 +0"),
        ("13:31:05+05:30", ":01:05.000000 +0"),
        ("2019-12-25 14:30:00.5+00:00", "2019-12-25 15:30:00.500000 +01:00"),
        ("2019-12-25T14:30UTC", "2019-12-25 15:30:00.000000 +01:00"),
    ] {
        let result = backup.restore(&["--dry-run", "--time", typed]).await;
        // A time of day can be later than now. The refusal then shows how it was read.
        let before = if result.text.contains("Wanted: ") { "Wanted: " } else { "in the future (" };
        assert!(result.between(before, "\n").contains(understood), "{typed}: {}", result.text);
    }
    for typed in [
        "yesterday",
        "12/25/2019",
        "10 ago",
        "2019-12-25 14:30 CET",
        "99999999999y ago",
        "20261225",
        "1600000000",
        "2019-12-25",
        "14",
        "2019-12-25 14:30 Europe/Berlin",
        "é",
    ] {
        backup.restore(&["--time", typed]).await.fails_with(&["expected 2026-12-25T14:30:00Z"]);
    }
    backup.restore(&["--time", "1M ago"]).await.fails_with(&["use min or months"]);
    for typed in ["2026-10-25 02:30", "2026-03-29 02:30"] {
        backup.restore(&["--time", typed]).await.fails_with(&["because of a clock change"]);
    }
}

#[tokio::test]
async fn a_named_time_zone_applies_or_the_time_is_refused() {
    let mut backup = Backup::in_dir();
    let local = ["--dry-run", "--time=2020-01-05 21:06:53"];
    for zone in ["Europe/Berlin", "europe/berlin", ":Europe/Berlin"] {
        backup.variables = vec![("TZ".into(), zone.into())];
        backup.restore(&local).await.fails_with(&["Wanted: 2020-01-05 21:06:53.000000 +01:00"]);
    }
    backup.variables = vec![("TZ".into(), "Europe/Berlim".into())];
    let refusal = ["TZ=Europe/Berlim is unknown"];
    backup.restore(&local).await.fails_with(&refusal);
    backup.run(&["open", "URL", local[1]]).await.fails_with(&refusal);
    backup.run(&["backup", "changes", "URL", "--since=yesterday 14:30"]).await.fails_with(&refusal);
    for time in ["--time=2020-01-05 21:06:53 +01:00", "--time=10m ago"] {
        backup.restore(&["--dry-run", time]).await.fails_with(&["Wanted: "]);
    }
}

/// The image has neither zone files nor `/etc/localtime`.
#[test]
fn time_zones_work_without_zone_files() {
    let script = r#"
        mount -t tmpfs none /usr/share
        mount -t tmpfs none /etc
        TZ=Europe/Berlin "$0" restore --from /etc --dry-run --time '2020-07-05 21:00' || true
        "$0" restore --from /etc --dry-run --time '2020-07-05 22:00' || true
        echo damaged >/etc/localtime
        "$0" restore --from /etc --dry-run --time '2020-07-05 23:00'"#;
    let Some(output) = run_isolated("time zones", script) else { return };
    let text = output.stdout_text() + &output.stderr_text();
    for part in ["21:00:00.000000 +02:00", "22:00:00.000000 +00:00", "/etc/localtime is not a readable"] {
        assert!(text.contains(part), "{part}: {text}");
    }
}

#[test]
fn a_follower_with_a_misspelt_key_variable_does_not_start() {
    for name in ["ETCD_BACKUP_KEYFILE", "DECKLOG_BACKUP_KEY_FILE", "ETCD_BACKUP_KEY"] {
        let backup = Backup::in_dir();
        let output = follower(&backup, &[(name, "secret")]).end(LIMIT).expect("it stops");
        let text = output.stderr_text();
        assert!(output.code == Some(1) && text.contains(name) && !text.contains("secret"), "{text}");
        assert_eq!(fs::read_dir(&backup.url).expect("a directory").count(), 0);
    }
}

#[test]
fn a_follower_names_other_unknown_variables_and_starts() {
    let unknown = [("ETCD_BACKUP_RETENTION", "30d"), ("ETCDCTL_ENDPOINT", "a"), ("ETCD_BACKUP_PORT", "1")];
    let known = [("ETCD_BACKUP_SNAPSHOT_TIMEOUT", "1h"), ("ETCD_NAME", "a"), ("ETCDCTL_API", "3")];
    for keys in [&[][..], &[("ETCD_BACKUP_KEY_FILE", "key"), ("ETCD_BACKUP_KEY_ID", "1")]] {
        let backup = Backup::in_dir();
        fs::write(backup.dir.path().join("key"), KEY).expect("written");
        let running = follower(&backup, &[&unknown[..], &known, keys].concat());
        let log = running.wait_for_stderr("cannot connect", LIMIT).expect("it tries to connect");
        assert!(unknown.iter().all(|(name, _)| log.contains(&format!("variable {name}\""))), "{log}");
        assert!(known.iter().all(|(name, _)| !log.contains(name)), "{log}");
    }
}

#[tokio::test]
async fn commands_name_misspelt_variables() {
    let mut backup = Backup::in_dir();
    let server = backup.serve(&[]).await;
    let endpoints = format!("--endpoints={}", server.launch.client_url());
    let names = ["ETCDCTL_ENDPOINT", "ETCD_BACKUP_KEYFILE", "ETCD_BACKUP_METRICS_ADDR", "ETCDCTL_WRITE_OUT"];
    backup.variables = names.map(|name| (name.into(), "json".into())).into();
    for (args, name) in [
        (&["health", &endpoints][..], names[0]),
        (&["du", &endpoints], names[0]),
        (&["backup", "list", "URL"], names[1]),
        (&["restore", "--from", "URL", "--dry-run"], names[1]),
    ] {
        let result = backup.run(args).await;
        result.succeeds_with(&[&format!("Warning: unrecognized environment variable {name}\n")]);
        assert!(names[2..].iter().all(|known| !result.text.contains(known)), "{}", result.text);
    }
}

#[tokio::test]
async fn a_retention_that_may_mean_months_is_refused() {
    let load = |keep: &str| {
        let args = ["--backup-to=backup".into(), format!("--backup-keep={keep}").into()];
        config::load(args.into(), &[], config::DataDirs::EMPTY).err().map(|error| error.to_string())
    };
    for keep in ["1m", "3 m", "59m", "1.5m"] {
        assert!(load(keep).is_some_and(|error| error.contains("use min or months")), "{keep}");
    }
    for keep in ["60m", "1440m", "168h0m0s", "1h30m", "3min", "3months", "10s"] {
        assert_eq!(load(keep), None, "{keep}");
    }
    let follow = ["backup", "follow", "--to", "URL", "--backup-keep=3m"];
    Backup::in_dir().run(&follow).await.fails_with(&["use min or months"]);
}

#[tokio::test]
async fn changes_asks_once_for_a_missing_key() {
    let mut backup = Backup::in_dir();
    backup.set_keys(KEY);
    let server = backup.serve(&[]).await;
    put(&server, "a", "1").await;
    let server = Server::launch(server.stop().await).await;
    backup.wait_until_saved(1, put(&server, "a", "2").await).await;
    server.stop().await;
    backup.variables.clear();
    let result = backup.run(&["backup", "changes", "URL"]).await;
    result.fails_with(&["provide that key with --backup-key-file"]);
    assert_eq!(result.text.lines().count(), 1, "{}", result.text);
}

#[tokio::test]
async fn changes_explains_an_empty_result() {
    let backup = Backup::in_dir();
    let server = backup.serve(&[]).await;
    put(&server, "a", "1").await;
    put(&server, "a", "2").await;
    server.stop().await;
    let changes = async |flag| backup.run(&["backup", "changes", "URL", flag]).await;
    let whole = ["No matching changes in timeline 1 from revision 1 at ", " to revision 3 at "];
    changes("--prefix=b").await.succeeds_with(&whole);
    changes("--since=0s ago").await.succeeds_with(&["from revision 3 at ", " to revision 3 at "]);
    changes("--since=2999-01-01 00:00").await.fails_with(&["that time is in the future"]);
    assert!(!changes("--prefix=a").await.succeeds_with(&["revision 3 "]).text.contains("No matching"));
}

#[tokio::test]
async fn readers_default_to_the_target_of_the_writers() {
    let mut backup = Backup::in_dir();
    let server = backup.serve(&[]).await;
    put(&server, "a", "1").await;
    server.stop().await;
    backup.variables.push(("ETCD_BACKUP_TO".into(), backup.url.clone().into()));
    for args in [&["backup", "list"][..], &["backup", "changes"], &["restore", "--dry-run"]] {
        backup.run(args).await.succeeds_with(&["revision 2 "]);
    }
    backup.run(&["open", "--", "true"]).await.succeeds_with(&[]);
    backup.run(&["backup", "list", "."]).await.fails_with(&["there is no backup in ."]);
}

#[tokio::test]
async fn mistaken_restore_flags_get_the_right_advice() {
    let backup = Backup::in_dir();
    let endpoint = format!("127.0.0.1:{}", free_port());
    backup.restore(&["--endpoints", &endpoint]).await.fails_with(&["'--into'"]);
    backup.run(&["restore", "--backup-to", "URL"]).await.fails_with(&["'--from'"]);
    backup
        .restore(&["--into", &endpoint, "--prefix=a", "-dry-run"])
        .await
        .fails_with(&["unexpected argument '-d'"]);
}

#[test]
fn an_endpoint_without_a_port_gets_advice() {
    let script = r#""$0" ctl get key --endpoints 127.0.0.1 --command-timeout=2s"#;
    let Some(output) = run_isolated("missing port", script) else { return };
    assert!(output.stderr_text().contains("port is missing, add it, as in 127.0.0.1:2379"), "{output:?}");
}
