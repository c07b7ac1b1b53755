//! Tests of the doctor's terminal output, and of the commands that the tools suggest.

use std::fs::{self, File};
use std::io::Read;

use rustix::fs::{Mode, OFlags};
use rustix::pty::{self, OpenptFlags};
use rustix::termios::{Winsize, tcsetwinsize};

use super::*;
use crate::support::certificates::{Authority, CertificateOptions};
use crate::support::peers::skip_on_this_machine;
use crate::support::ports::free_port;
use crate::support::server::{Launch, Process, Server};

async fn on_terminal(url: &str, columns: u16, no_color: &str) -> String {
    let screen =
        pty::openpt(OpenptFlags::RDWR | OpenptFlags::NOCTTY | OpenptFlags::CLOEXEC).expect("a terminal");
    pty::unlockpt(&screen).expect("the terminal is new");
    let name = pty::ptsname(&screen, Vec::new()).expect("the terminal has a name");
    let device = rustix::fs::open(name, OFlags::RDWR | OFlags::NOCTTY | OFlags::CLOEXEC, Mode::empty());
    let device = device.expect("the terminal opens");
    let size = Winsize { ws_row: 24, ws_col: columns, ws_xpixel: 0, ws_ypixel: 0 };
    tcsetwinsize(&device, size).expect("it is a terminal");
    let mut command = Command::new(decklog_program());
    command.env_clear().env("NO_COLOR", no_color).args(["doctor", "--interval=0", "--endpoints", url]);
    let _process = Process(command.stdout(device).spawn().expect("it starts"));
    drop(command);
    let read = tokio::task::spawn_blocking(move || {
        let mut text = Vec::new();
        // The read returns an error once the doctor has exited and closed the terminal.
        drop(File::from(screen).read_to_end(&mut text));
        String::from_utf8(text).expect("the report is UTF-8")
    });
    read.await.expect("no panic")
}

#[tokio::test]
async fn the_text_fits_its_terminal() {
    let (mut cluster, url) = start(decklog_program(), 3, &[]).await;
    cluster.kill(2);
    finds(&url, &["problem unreachable", "skipped"]).await;
    for columns in [50, 80] {
        let text = on_terminal(&url, columns, "1").await;
        let widest = text.lines().map(str::len).max().unwrap_or(0);
        assert!((usize::from(columns) - 15..=columns.into()).contains(&widest), "{text}");
        assert!(text.contains("PROBLEM  unreachable (m2)") && !text.contains('\x1b'), "{text}");
    }
    assert!(on_terminal(&url, 80, "").await.contains("\x1b[31mPROBLEM\x1b[0m"));
    let piped = decklog(&format!("doctor --interval=0 --endpoints={url}")).await.stdout_text();
    assert!(piped.contains("PROBLEM") && !piped.contains('\x1b'), "{piped}");
}

/// Runs a script in a mount namespace in which `root/etc` and `root/var/lib` appear as `/etc` and `/var/lib`.
async fn on_host(root: &Path, script: &str) -> Output {
    let mounts = "mount --bind \"$1/etc\" /etc && mount --bind \"$1/var/lib\" /var/lib && eval \"$2\"";
    let mut command = Command::new("unshare");
    command.args(["--map-root-user", "--mount", "sh", "-c", mounts, "sh"]).arg(root).arg(script);
    command.current_dir(root);
    run(command).await
}

const RANCHER_METRICS: &str = "http://127.0.0.1:2381";

#[tokio::test]
async fn the_certificates_of_the_host_are_suggested_and_never_used_unasked() {
    let rancher = ["server-ca.crt", "client.crt", "client.key"];
    let hosts = [
        (
            "kubeadm",
            "etc/kubernetes/pki/etcd",
            ["ca.crt", "healthcheck-client.crt", "healthcheck-client.key"],
        ),
        ("k3s", "var/lib/rancher/k3s/server/tls/etcd", rancher),
        ("RKE2", "var/lib/rancher/rke2/server/tls/etcd", rancher),
    ];
    for binary in server_binaries() {
        let mut launch = Launch::new(&binary, &[]);
        let (dir, address) = (launch.folder.clone(), format!("127.0.0.1:{}", launch.client_port));
        let (root, authority) = (dir.path(), Authority::new(dir.path()));
        ["etc", "var/lib"].iter().for_each(|path| fs::create_dir_all(root.join(path)).expect("a new folder"));
        if on_host(root, "true").await.code != Some(0) {
            return skip_on_this_machine("the certificates of the host", "it cannot have mounts of its own");
        }
        ["server", "client"].iter().for_each(|name| authority.sign(name, &CertificateOptions::default()));
        launch
            .more_flags
            .extend(["listen", "advertise"].map(|flag| format!("--{flag}-client-urls=https://{address}")));
        let flags =
            "--cert-file=server.crt --key-file=server.key --trusted-ca-file=ca.crt --client-cert-auth";
        launch.more_flags.extend(flags.split(' ').map(str::to_owned));
        let metrics = format!("http://127.0.0.1:{}", free_port());
        launch.more_flags.push(format!("--listen-metrics-urls={metrics}"));
        let _process = launch.spawn();
        let files = ["ca.crt", "client.crt", "client.key"].map(|name| authority.file(name));
        let tls_args = format!("{address} --cacert={} --cert={} --key={}", files[0], files[1], files[2]);
        finds(&tls_args, &[]).await;
        ctl(&tls_args, "put key value").await;

        let tool =
            |args: &str| format!("{} {}", decklog_program().display(), args.replace("ADDRESS", &address));
        let doctor = "doctor --interval=0 --endpoints ADDRESS";
        assert_eq!(on_host(root, &tool(doctor)).await.stderr_text().lines().count(), 1);
        let others = [
            "snapshot save 'my file' --endpoints=https://ADDRESS --cacert ca.crt",
            "restore --from 'my file' --prefix key --into http://ADDRESS --dry-run",
            "health --endpoints=https://ADDRESS",
            "move status --endpoints=ADDRESS -w json",
            "du --endpoints=ADDRESS",
        ];
        for (name, path, names) in hosts {
            fs::create_dir_all(root.join(path)).expect("a new folder");
            for (from, to) in files.iter().zip(names) {
                fs::copy(from, root.join(path).join(to)).expect("the file is copied");
            }
            for args in [doctor].iter().chain(others.iter().filter(|_| name == "kubeadm")) {
                let refused = on_host(root, &tool(args)).await;
                let text = refused.stderr_text();
                assert!(
                    refused.code == Some(1) && text.contains(&format!("Found {name} etcd certificates")),
                    "{refused:?}"
                );
                let command = text.lines().last().expect("it has lines");
                assert_eq!(
                    command.ends_with(&format!(" --metrics-urls={RANCHER_METRICS}")),
                    name != "kubeadm"
                );
                // Replace the suggested metrics URL, because another process on this machine may own that port.
                let followed = on_host(root, &command.replace(RANCHER_METRICS, &metrics)).await;
                // Two errors also prove a connection: a single member cannot migrate without downtime, and `du` needs a
                // snapshot for etcd.
                let text = followed.stdout_text() + &followed.stderr_text();
                let has_connected = followed.code == Some(0)
                    || text.contains("three voters")
                    || text.contains("on a snapshot");
                assert!(has_connected && !text.contains("etcd certificates"), "{args}: {followed:?}");
            }
            fs::remove_dir_all(root.join(path)).expect("the folder is removed");
        }
    }
}

#[tokio::test]
async fn du_refers_etcd_to_a_snapshot() {
    let Some(etcd) = peer_or_skip("du for etcd", "etcd") else { return };
    let server = Server::start(&etcd, &["--bcrypt-cost=4"]).await;
    let url = server.launch.client_url();
    ctl(&url, "put /it's/large/key value").await;
    enable_auth(&url).await;
    let refused = decklog(&format!("du /it's/ --endpoints={url} --user=root:classified")).await.stderr_text();
    assert!(!refused.contains("classified"), "{refused}");
    let commands: Vec<_> = refused.lines().skip(1).collect();
    let shown = shell("", &format!("echo classified | {}", commands.join(" && "))).await;
    assert!(shown.contains("s/large/"), "{shown}");
}
