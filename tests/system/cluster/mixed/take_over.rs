//! Tests of `--take-over` in the setups that installers use for etcd: with a configuration file, and as another user.

use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};
use std::os::unix::process::CommandExt;
use std::process::Command;

use crate::conversion::{Etcd, as_decklog, convert};
use crate::support::captured::CapturedProcess;
use crate::support::peers::skip_on_this_machine;
use crate::support::server::{Launch, Server};
use crate::support::until::LIMIT;

const NOBODY: u32 = 65534;

#[tokio::test]
async fn take_over_works_with_a_configuration_file() {
    let Some(etcd) = Etcd::or_skip("a take-over with a configuration file") else { return };
    let mut launch = etcd.launch(&[]);
    let keys = launch.args().into_iter().map(|flag| flag[2..].replacen('=', ": ", 1) + "\n");
    fs::write(launch.folder.path().join("etcd.yaml"), keys.collect::<String>()).expect("the file is written");
    launch.more_flags.push("--config-file=etcd.yaml".to_owned());
    let by_variable =
        Launch { variables: vec![("ETCD_TAKE_OVER".into(), "true".into())], ..as_decklog(&launch, &[]) };
    for decklog in [as_decklog(&launch, &["--take-over"]), by_variable] {
        Server::launch(launch.clone()).await.stop().await;
        let log = Server::launch(decklog).await.stop().await.log();
        assert!(log.contains("converted the etcd data"), "{log}");
        convert("export", &launch);
    }
}

/// As in Kubernetes, the volume belongs to root, and only the member's files belong to etcd's user.
#[tokio::test]
async fn etcd_returns_as_its_own_user() {
    const TEST: &str = "a take-over by root";
    let Some(etcd) = Etcd::or_skip(TEST) else { return };
    if !rustix::process::geteuid().is_root() {
        return skip_on_this_machine(TEST, "it needs root");
    }
    for flags in [&[][..], &["--wal-dir=data/log"]] {
        let launch = etcd.launch(flags);
        let (dir, data) = (launch.folder.path(), launch.data_dir());
        fs::create_dir(&data).expect("the folder is created");
        chown(&data, None, Some(NOBODY)).expect("root may");
        for (path, mode) in [(dir, 0o755), (&data, 0o770)] {
            fs::set_permissions(path, fs::Permissions::from_mode(mode)).expect("the folder exists");
        }
        // Make a copy of etcd that every user may run. `cp` writes it, because a file that this process has open for
        // writing cannot be run.
        assert!(
            Command::new("cp").arg(&etcd.server).arg(dir.join("etcd")).status().expect("cp starts").success()
        );
        let run_etcd = |key: &str| {
            let mut command = Command::new(dir.join("etcd"));
            let process =
                CapturedProcess::spawn(command.uid(NOBODY).gid(NOBODY).args(launch.args()).current_dir(dir));
            process.wait_for_stderr("ready to serve client requests", LIMIT).expect("etcd starts");
            etcd.ctl(&launch, &format!("put {key} value"));
            etcd.ctl(&launch, "get --from-key --keys-only a")
        };
        run_etcd("before");
        let server = Server::launch(as_decklog(&launch, &["--take-over"])).await;
        etcd.ctl(&launch, "put between value");
        server.stop().await;
        // Export twice, because an init container may run again.
        for _ in 0..2 {
            convert("export", &launch);
        }
        assert_eq!(data.join("member").metadata().expect("the folder exists").gid(), NOBODY);
        assert_eq!(run_etcd("last").split_whitespace().collect::<Vec<_>>(), ["before", "between", "last"]);
    }
}
