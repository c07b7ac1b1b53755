//! Tests that a client is authenticated as the user in its certificate's Common Name, as in etcd.

use std::path::Path;
use std::process::Command;

use decklog::internal::net::WireProtocol;

use super::{authority, client_tls, exchange, with_tls};
use crate::support::captured::CapturedProcess;
use crate::support::certificates::CertificateOptions;
use crate::support::peers::peer_or_skip;
use crate::support::server::{Server, decklog_program};
use crate::support::until::{LIMIT, until};

/// etcdctl commands that set up users and enable authentication. They run without a certificate.
const SETUP_CALLS: [&str; 7] = [
    "user add root:secret",
    "user grant-role root root",
    "role add part",
    "role grant-permission part readwrite own",
    "user add client --no-password",
    "user grant-role client part",
    "auth enable",
];
/// etcdctl commands that run with the certificate of the user `client`.
const CALLS: [&str; 5] =
    ["put own 1", "get own", "get other", "--user=root:secret put other 1", "--user=client:any get own"];
/// etcdctl commands that run with a certificate whose Common Name is not a user.
const CALLS_WITHOUT_PERMISSIONS: [&str; 9] = [
    "get own",
    "put own 2",
    "del own",
    "user list",
    "user add eve:x",
    "auth disable",
    "member remove 1",
    "alarm list",
    "lease timetolive 1",
];

/// Runs all calls against a new server. Returns etcdctl's output for each call, followed by the status of a JSON
/// gateway request.
async fn run_calls(binary: &Path, etcdctl: &Path) -> Vec<String> {
    let (_dir, authority) = authority();
    let flags = [format!("--trusted-ca-file={}", authority.file("ca.crt")), "--client-cert-auth".to_owned()];
    let (launch, url) = with_tls(binary, &authority, &flags.each_ref().map(String::as_str));
    let server = Server::launch(launch).await;
    let run = |more: &[String], args: &str| {
        let mut command = Command::new(etcdctl);
        let output =
            CapturedProcess::run(command.args(more).args(args.split(' ')), "", LIMIT).expect("it ends");
        let last = output.stderr_text().lines().last().unwrap_or_default().to_owned();
        format!("{args}: {}{last}", output.stdout_text())
    };
    let plain = [format!("--endpoints={}", server.launch.client_url())];
    let files = [("cacert", "ca.crt"), ("cert", "client.crt"), ("key", "client.key")];
    let mut secure = files.map(|(flag, file)| format!("--{flag}={}", authority.file(file))).to_vec();
    secure.push(format!("--endpoints={url}"));
    let mut results: Vec<_> = SETUP_CALLS.iter().map(|args| run(&plain, args)).collect();
    results.extend(CALLS.iter().map(|args| run(&secure, args)));
    for name in ["", "unknown"] {
        authority.sign(name, &CertificateOptions::default());
        secure[1] = format!("--cert={}", authority.file(&format!("{name}.crt")));
        secure[2] = format!("--key={}", authority.file(&format!("{name}.key")));
        results.extend(CALLS_WITHOUT_PERMISSIONS.iter().map(|args| run(&secure, args)));
        assert!(run(&secure, "member list").contains("started"), "{binary:?}, {name:?}");
        assert!(run(&secure, "lease grant 60").contains("granted"), "{binary:?}, {name:?}");
    }
    // Patroni sends this request without a token. etcd serves it only if etcd has no plain-text URL, because its
    // gateway then connects to the server with a certificate. This test has a plain-text URL, so only Decklog is
    // checked.
    let list = b"POST /v3/cluster/member/list HTTP/1.1\r\nHost: localhost\r\nContent-Length: 2\r\n\r\n{}";
    let status = exchange(&url, &client_tls(&authority, ""), (WireProtocol::Http1, list)).await;
    assert!(binary != decklog_program() || status == Ok(*b"HTTP/1.1 200"), "{status:?}");
    let request =
        b"POST /v3/kv/range HTTP/1.1\r\nHost: localhost\r\nContent-Length: 15\r\n\r\n{\"key\":\"b3du\"}\n";
    let status = exchange(&url, &client_tls(&authority, "client"), (WireProtocol::Http1, request)).await;
    results.push(String::from_utf8_lossy(&status.expect("the server answers")).into_owned());
    results
}

#[tokio::test]
async fn certificate_name_is_the_user() {
    let test = "certificate_name_is_the_user";
    let (Some(etcd), Some(etcdctl)) = (peer_or_skip(test, "etcd"), peer_or_skip(test, "etcdctl")) else {
        return;
    };
    // etcdctl calls block this thread, so the two runs are sequential. Run concurrently, one could stall the other's
    // handshake until it times out.
    let expected = run_calls(&etcd, &etcdctl).await;
    let found = run_calls(decklog_program(), &etcdctl).await;
    assert_eq!(found, expected);
    let found = found[SETUP_CALLS.len()..].join("\n");
    assert!(found.starts_with("put own 1: OK\n\nget own: own\n1\n\nget other: Error: "), "{found}");
    assert!(found.ends_with("HTTP/1.1 400"), "{found}");
}

#[tokio::test]
async fn a_member_with_users_warns_if_both_ports_trust_one_ca() {
    let (dir, authority) = authority();
    let (password, ca) = (dir.path().join("password"), authority.file("ca.crt"));
    std::fs::write(&password, "secret").expect("the file can be written");
    let flags = [
        format!("--trusted-ca-file={ca}"),
        format!("--peer-trusted-ca-file={ca}"),
        format!("--initial-root-password-file={}", password.display()),
    ];
    let (launch, _) = with_tls(decklog_program(), &authority, &flags.each_ref().map(String::as_str));
    let _process = launch.spawn();
    until("it warns", async || launch.log().contains("the peer port trusts the client CA")).await;
}
