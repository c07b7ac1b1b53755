//! Tests of `decklog doctor` and related tools with wrong endpoints, credentials and certificates, and with ports that
//! serve no metrics.

use std::io::{Read, Write};

use tokio::io::AsyncWriteExt;

use super::*;
use crate::support::certificates::{Authority, CertificateOptions};
use crate::support::http_client;
use crate::support::ports::free_port;
use crate::support::server::{Launch, Server};

#[tokio::test]
async fn an_endpoint_that_is_no_etcd_gets_one_line() {
    let web = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let address = web.local_addr().expect("it is bound");
    tokio::spawn(async move {
        let mut open = Vec::new();
        while let Ok((mut socket, _)) = web.accept().await {
            drop(socket.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 4\r\n\r\nup 1").await);
            open.push(socket);
        }
    });
    for (args, cause) in [
        (format!("{address}"), "does not speak gRPC: check the port"),
        (format!("https://{address}"), "does not speak TLS"),
        (format!("{address},htps://{address}"), "is not a valid http"),
        (format!("{address} --metrics-urls=ftp://{address}"), "is not a valid http"),
        (format!("http://root:classified@{address}"), "use --user"),
    ] {
        let output = decklog(&format!("doctor --dial-timeout=7s --endpoints={args}")).await;
        let text = output.stdout_text() + &output.stderr_text();
        assert_eq!((output.code, text.lines().count()), (Some(1), 1), "{text}");
        assert!(text.contains(cause) && !text.contains("classified"), "{text}");
    }
}

#[tokio::test]
async fn credentials_go_only_to_trusted_members_and_http_needs_none() {
    join_all(server_binaries().map(async |binary| {
        let (mut cluster, url) = start(&binary, 3, spare_learner_flags(&binary)).await;
        let learner = add_learner(&mut cluster).await;
        cluster.launch(learner).await;
        finds(&url, &[]).await;
        enable_auth(&url).await;
        let port = cluster.urls()[1].rsplit(':').next().and_then(|port| port.parse().ok()).expect("a port");
        let calls = || {
            let page = http_client::get(port, "/metrics").body;
            page.lines().filter(|line| line.starts_with("grpc_server_started_total")).collect::<String>()
        };
        let (root, before) = (format!("{url} --user=root:classified"), calls());
        let report = finds(&root, &["skipped"]).await.says("credentials were not sent");
        assert!(!report.has("classified") && !report.has("Voters seen"));
        assert_eq!(calls(), before);
        finds(&format!("{root} --cluster --hash"), &[]).await;
        assert_ne!(calls(), before);
        finds(&format!("{} --user=root:classified", cluster.urls().join(",")), &[]).await;
        // Some releases of etcd give their status only to root.
        let monitor = format!("{url} --user=monitor:classified --cluster");
        until_report(&monitor, |report| {
            report.has_only(&[]) || report.has_only(&["skipped"]) && report.has("only to root")
        })
        .await;
        until_report(&format!("{url} --user=root:wrong"), |report| {
            report.has_only(&["problem unreachable", "skipped"]) && report.has("authentication failed")
        })
        .await;
        cluster.signal(learner, "STOP");
        finds(&root, &["problem unreachable", "skipped"]).await.says("the request timed out");
        cluster.signal(learner, "CONT");
        (1..3).for_each(|member| cluster.kill(member));
        until_report(&root, |report| report.has("The member has no leader")).await;
    }))
    .await;
}

/// An unrelated process listens at a URL that a member advertises, as can happen when the cluster is reached through a
/// tunnel.
#[tokio::test]
async fn no_tool_sends_credentials_to_an_unverified_url() {
    for binary in server_binaries() {
        let unrelated = std::net::TcpListener::bind("127.0.0.1:0").expect("a port");
        unrelated.set_nonblocking(true).expect("it is a socket");
        let port = unrelated.local_addr().expect("it is bound").port();
        let options = Options { binary, ..Options::with_flags(&["--bcrypt-cost=4"]) };
        let cluster = Cluster::start_customized(3, options, |member, launch| {
            launch
                .more_flags
                .extend((member == 2).then(|| format!("--advertise-client-urls=http://localhost:{port}")));
        });
        let cluster = cluster.await;
        let (two, all) = (cluster.urls()[..2].join(","), cluster.urls().join(","));
        enable_auth(&two).await;
        let run_tool = async |args: &str, endpoints: &str| {
            let output = decklog(&format!(
                "{args} --user=root:classified --command-timeout=50s --endpoints={endpoints}"
            ))
            .await;
            output.stdout_text() + &output.stderr_text()
        };
        for step in ["check", "status", "finish", "back --to=3.5"] {
            let text = run_tool(&format!("move {step}"), &two).await;
            assert!(
                text.contains(&format!(
                    "m2 does not respond: http://localhost:{port} does not use verified TLS"
                )),
                "{text}"
            );
        }
        let text = run_tool("move check", &all).await;
        assert!(text.contains("authentication is enabled") && !text.contains("does not respond"), "{text}");
        assert!(console_members(&two).await.contains("credentials were not sent"));
        assert!(!console_members(&all).await.contains("\"error\""));
        assert!(unrelated.accept().is_err(), "a tool has connected to the stranger");
        // With `--cluster`, the user explicitly trusts the advertised URLs, so the tool connects to them.
        assert!(!run_tool("move check --cluster", &cluster.urls()[0]).await.contains("m1 does not respond"));
        assert!(unrelated.accept().is_ok());
    }
}

#[tokio::test]
async fn move_sends_no_credentials_to_an_unverified_remote_host() {
    let options = Options::with_flags(&["--bcrypt-cost=4"]);
    let remote = "http://remote.invalid:2379";
    let cluster = Cluster::start_customized(2, options, |member, launch| {
        launch.more_flags.extend((member == 1).then(|| format!("--advertise-client-urls={remote}")));
    });
    let cluster = cluster.await;
    let url = &cluster.urls()[0];
    enable_auth(url).await;
    let output =
        decklog(&format!("move status --user=root:classified --command-timeout=50s --endpoints={url}")).await;
    let text = output.stdout_text() + &output.stderr_text();
    assert!(text.contains(&format!("{remote} does not use verified TLS")), "{text}");
}

/// Starts `decklog ui`, and returns its `/ui/members.json` response, which holds the status of each member.
async fn console_members(endpoints: &str) -> String {
    let mut command = Command::new(decklog_program());
    command.env_clear().args([
        "ui",
        "--user=root:classified",
        "--command-timeout=50s",
        "--endpoints",
        endpoints,
    ]);
    let response = tokio::task::spawn_blocking(move || {
        let console = CapturedProcess::spawn(&mut command);
        let text =
            String::from_utf8(console.wait_for_lines(1, LIMIT).expect("it prints a link")).expect("UTF-8");
        let link = text.split_whitespace().nth(1).and_then(|link| link.strip_prefix("http://"));
        let (address, secret) = link.and_then(|link| link.split_once("/ui/#secret=")).expect("a link");
        let (mut socket, mut page) =
            (std::net::TcpStream::connect(address).expect("it listens"), String::new());
        write!(socket, "GET /ui/members.json HTTP/1.0\r\ndecklog-secret: {secret}\r\n\r\n")
            .expect("it is sent");
        socket.read_to_string(&mut page).expect("it answers");
        page
    });
    let response = response.await.expect("no panic");
    assert!(response.contains("\"status\""), "{response}");
    response
}

#[tokio::test]
async fn metrics_on_another_port_are_skipped_until_it_is_specified() {
    for binary in server_binaries() {
        let http = format!("http://127.0.0.1:{}", free_port());
        let server = Server::start(&binary, &[&format!("--listen-client-http-urls={http}")]).await;
        let url = server.launch.client_url();
        finds(&url, &["skipped"]).await.says("Add --metrics-urls");
        assert_eq!(decklog(&format!("doctor --strict --interval=0 --endpoints={url}")).await.code, Some(1));
        finds(&format!("{url} --metrics-urls={http}"), &[]).await;
    }
}

#[tokio::test]
async fn members_that_advertise_one_url_are_skipped_until_listed() {
    let (mut cluster, url) = start(decklog_program(), 3, &[]).await;
    restart(&mut cluster, 1, &[&format!("--advertise-client-urls={url}")]).await;
    finds(&url, &["skipped"]).await.says("Add its address");
    finds(&cluster.urls().join(","), &[]).await;
}

/// The member listens only on loopback. It advertises a different address, to which nothing connects.
#[tokio::test]
async fn missing_protections_are_found() {
    for binary in server_binaries() {
        let mut launch = Launch::new(&binary, &["--bcrypt-cost=4"]);
        let url = launch.client_url();
        launch.more_flags.extend([
            format!("--advertise-client-urls=http://0.0.0.0:{}", launch.client_port),
            format!("--initial-advertise-peer-urls=http://0.0.0.0:{}", launch.peer_port),
            format!("--initial-cluster=one=http://0.0.0.0:{}", launch.peer_port),
        ]);
        let _server = Server::launch(launch).await;
        until_report(&url, |report| report.has("nor a login"))
            .await
            .says("peer URL does not use TLS")
            .says("client URL does not use TLS");
        enable_auth(&url).await;
        assert!(
            !finds(&format!("{url} --user=root:classified"), &["warning security"]).await.has("nor a login")
        );
    }
}

#[tokio::test]
async fn old_and_optional_certificates_are_found() {
    for binary in server_binaries() {
        let mut launch = Launch::new(&binary, &[]);
        let authority = Authority::new(launch.folder.path());
        let sign =
            |name, to| authority.sign(name, &CertificateOptions { from: -9, to, ..Default::default() });
        let url = format!("https://127.0.0.1:{}", launch.client_port);
        launch.more_flags.extend([
            format!("--listen-client-urls={url}"),
            format!("--advertise-client-urls=https://0.0.0.0:{}", launch.client_port),
            "--cert-file=server.crt".to_owned(),
            "--key-file=server.key".to_owned(),
        ]);
        let [ca, cert, key] = ["ca.crt", "client.crt", "client.key"].map(|name| authority.file(name));
        let args = format!("{url} --cacert={ca} --cert={cert} --key={key}");
        sign("server", 3);
        sign("client", 5);
        let process = launch.spawn();
        finds(&args, &["warning certificate", "warning security"])
            .await
            .says("in 3.0 days")
            .says("--cert expires in 5.0 days");
        drop(process);

        sign("server", 365);
        sign("client", 365);
        launch.more_flags.extend(["--client-cert-auth".to_owned(), format!("--trusted-ca-file={ca}")]);
        let process = launch.spawn();
        finds(&args, &[]).await;
        drop(process);

        sign("server", -1);
        let _process = launch.spawn();
        until("the expired certificate is named", async || {
            decklog(&format!("doctor --endpoints={args}"))
                .await
                .stderr_text()
                .contains("certificate has expired")
        })
        .await;
    }
}

/// etcd has no metric for its certificates, so the doctor checks the chain that etcd presents in the TLS handshake.
#[tokio::test]
async fn a_ca_that_expires_first_is_reported() {
    for binary in server_binaries() {
        let mut launch = Launch::new(&binary, &[]);
        let authority = Authority::expiring_in(launch.folder.path(), 6);
        ["server", "client"].iter().for_each(|name| authority.sign(name, &CertificateOptions::default()));
        let url = format!("https://127.0.0.1:{}", launch.client_port);
        launch.more_flags.extend(["listen", "advertise"].map(|flag| format!("--{flag}-client-urls={url}")));
        let files =
            "--cert-file=server.crt --key-file=server.key --trusted-ca-file=ca.crt --client-cert-auth";
        launch.more_flags.extend(files.split(' ').map(str::to_owned));
        let [ca, cert, key] = ["ca.crt", "client.crt", "client.key"].map(|name| authority.file(name));
        let _process = launch.spawn();
        let is_decklog = binary == decklog_program();
        // The finding about `cert-file` comes from the metric.
        let expected =
            if is_decklog { "in cert-file expires in 6.0 days" } else { "for clients expires in 6.0 days" };
        until_report(&format!("{url} --cacert={ca} --cert={cert} --key={key}"), |report| {
            report.has_only(&["warning certificate"]) && report.has(expected)
        })
        .await
        .says("--cert expires in 6.0 days")
        .says("renew the intermediate or root CA");
        until("the log names the CA", async || !is_decklog || launch.log().contains("renew that CA")).await;
    }
}

#[tokio::test]
async fn a_member_with_a_wrong_certificate_is_not_reported_as_down() {
    let good = Server::start(decklog_program(), &[]).await;
    let mut launch = Launch::new(decklog_program(), &["--cert-file=server.crt", "--key-file=server.key"]);
    let authority = Authority::new(launch.folder.path());
    authority.sign("server", &CertificateOptions { hosts: &["other.invalid"], ..Default::default() });
    let url = format!("https://127.0.0.1:{}", launch.client_port);
    launch.more_flags.extend(["listen", "advertise"].map(|flag| format!("--{flag}-client-urls={url}")));
    let _process = launch.spawn();
    let endpoints = format!("{},{url}", good.launch.client_url());
    let trusting = format!("{endpoints} --cacert={}", authority.file("ca.crt"));
    for (args, remedy) in
        [(trusting, "Add that name to its certificate"), (endpoints, "Compare its TLS flags")]
    {
        assert!(!until_report(&args, |report| report.has(remedy)).await.has("Start it"));
    }
}
