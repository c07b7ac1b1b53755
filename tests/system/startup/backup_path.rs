//! Tests unexpanded shell syntax in `--backup-to`, which Docker's `--env-file`, systemd and Kubernetes pass through
//! literally.

use std::fs;
use std::path::{Path, PathBuf};

use crate::cluster::doctor::finds;
use crate::support::server::{Launch, Server, decklog_program};

const MISPLACED: &str = "may not be on the intended volume";

fn with_target(launch: Launch, value: &str) -> Launch {
    Launch { variables: vec![("ETCD_BACKUP_TO".into(), value.into())], ..launch }
}

fn working_directory(launch: &Launch) -> PathBuf {
    launch.folder.path().canonicalize().expect("the directory exists")
}

#[tokio::test]
async fn a_new_member_refuses_to_start() {
    let launch = Launch::new(decklog_program(), &[]);
    let here = working_directory(&launch);
    let relative = ["\"/b\"", "'/b'", "\"/b\"/c", "`pwd`/b", "$HOME/b", "${HOME}/b", "~/b", "~user/b", " /b"];
    let absolute = ["b # daily", "b ", "$NAME", "b-$(NAME)"].map(|name| format!("{}/{name}", here.display()));
    for value in relative.into_iter().chain(absolute.iter().map(String::as_str)) {
        let status = with_target(launch.clone(), value).spawn().ended().await;
        let (log, path) = (launch.log(), here.join(value));
        assert_eq!(status.and_then(|status| status.code()), Some(1), "{value}: {log}");
        let escape = if Path::new(value).is_relative() { "./" } else { "file://" };
        assert!(log.contains(&format!("would be written to {}", path.display())), "{value}: {log}");
        assert!(log.contains(&format!("prefix it with {escape} ")), "{value}: {log}");
        assert!(!path.exists() && !launch.data_dir().exists(), "{value}");
    }
}

#[tokio::test]
async fn an_existing_member_or_backup_starts_and_is_reported() {
    const VALUE: &str = "$HOME/backup";
    let with_data = Server::start(decklog_program(), &[]).await.stop().await;
    let with_backup = Launch::new(decklog_program(), &[]);
    fs::create_dir_all(with_backup.folder.path().join(VALUE)).expect("the directory is created");
    for launch in [with_data, with_backup] {
        let server = Server::launch(with_target(launch, VALUE)).await;
        finds(&server.launch.client_url(), &["warning backup"]).await.says("shell syntax");
        let launch = server.stop().await;
        let (log, path) = (launch.log(), working_directory(&launch).join(VALUE).display().to_string());
        let parts = [MISPLACED, r#""level":"error""#, &path];
        assert!(log.lines().any(|line| parts.iter().all(|part| line.contains(part))), "{log}");
    }
}

#[tokio::test]
async fn a_prefix_makes_the_path_literal() {
    for value in ["./~/backup", "file://HERE/$NAME"] {
        let launch = Launch::new(decklog_program(), &[]);
        let value = value.replace("HERE", &working_directory(&launch).display().to_string());
        let server = Server::launch(with_target(launch, &value)).await;
        finds(&server.launch.client_url(), &[]).await;
        assert!(!server.stop().await.log().contains(MISPLACED), "{value}");
    }
}
