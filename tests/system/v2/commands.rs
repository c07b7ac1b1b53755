//! Runs the same command lines with etcd's v2 etcdctl and with Decklog's, against both servers, and compares the
//! results.

use std::path::Path;
use std::process::Command;

use super::align;
use crate::support::captured::CapturedProcess;
use crate::support::peers::peer_or_skip;
use crate::support::server::{Server, decklog_program};
use crate::support::until::LIMIT;

/// etcdctl command lines, separated by `|` or a line break. The text after `<` is standard input.
const LINES: &str =
    "set key1 value1|get key1|-o extended set key1 a&b|-o json get key1|get missing|-o json get missing
set key1 2 --swap-with-value other|set --swap-with-index 22 key1 2|set /d/e/f<piped|set key1|get|get /d
mk key1 1|mk --in-order /q 1|mk key2 1 --ttl 1000|update key2 2|update missing 1|set -- negative -1|mkdir /d
mkdir /empty|-o json setdir /d/g|ls --sort|ls -r -p --sort /d|ls key1|--no-sync -o json ls --sort /d
watch --after-index 21 key1|watch -r --after-index 21 /d|rm /d|rmdir /d|rmdir /empty|rm -r /d
rm key1 --with-value other|rm key1 --with-value 2|-o extended rm key2|rm negative";

async fn run(server: &Path, etcdctl: &Path, first_args: &[&str]) -> Vec<String> {
    let server = Server::start(server, &["--enable-v2"]).await;
    align(server.launch.client_port);
    let run = |line: &str| {
        let (args, input) = line.split_once('<').unwrap_or((line, ""));
        let mut command = Command::new(etcdctl);
        command.env("ETCDCTL_API", "2").env("ETCDCTL_ENDPOINTS", server.launch.client_url());
        let output =
            CapturedProcess::run(command.args(first_args).args(args.split(' ')), input, LIMIT).expect(line);
        format!("{line}: {:?} {:?} {:?}", output.code, output.stdout_text(), output.stderr_text())
    };
    LINES.split(['|', '\n']).map(run).collect()
}

#[tokio::test]
async fn commands_print_and_exit_like_those_of_etcd() {
    let test = "commands_print_and_exit_like_those_of_etcd";
    let (Some(etcd), Some(etcdctl)) = (peer_or_skip(test, "etcd"), peer_or_skip(test, "etcdctl")) else {
        return;
    };
    let (decklog, expected) = (decklog_program(), run(&etcd, &etcdctl, &[]).await);
    assert_eq!(expected[1], r#"get key1: Some(0) "value1\n" """#);
    for (server, client, first_args) in
        [(decklog, &*etcdctl, &[][..]), (decklog, decklog, &["ctl"]), (&*etcd, decklog, &["ctl"])]
    {
        for (found, expected) in run(server, client, first_args).await.iter().zip(&expected) {
            assert_eq!(found, expected, "{} on {}", client.display(), server.display());
        }
    }
}
