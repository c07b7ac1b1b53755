//! Tests which requests the v2 API must refuse.

use std::io::Read;
use std::process::Command;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use decklog::internal::net::WireProtocol;

use super::{call, read_through, send};
use crate::support::captured::CapturedProcess;
use crate::support::http_client;
use crate::support::peers::peer_or_skip;
use crate::support::server::{Server, decklog_program};
use crate::support::until::LIMIT;
use crate::tls::{authority, client_tls, exchange, with_tls};

const SETUP_CALLS: [&str; 11] = [
    "user add root:secret",
    "user grant-role root root",
    "role add part",
    "role grant-permission part readwrite --prefix /v2/keys/top/own/",
    "role grant-permission part read /v2/keys/shown",
    "role grant-permission part readwrite /v2/keys/other",
    "user add app:word",
    "user grant-role app part",
    "user add client --no-password",
    "user grant-role client part",
    "auth enable",
];
const REQUESTS: &[(&str, &str, u16)] = &[
    ("root:secret", "PUT /keys/shown value=1", 201),
    ("root:secret", "PUT /keys/other/secret value=1", 201),
    ("", "GET /keys/shown", 401),
    ("", "PUT /keys/new value=1", 401),
    ("", "GET /keys/shown?wait=true", 401),
    ("", "GET /members", 401),
    ("", "GET /machines", 401),
    ("", "GET /stats/self", 401),
    ("root:wrong", "GET /keys/shown", 401),
    ("unknown:word", "GET /keys/shown", 401),
    ("client:", "GET /keys/shown", 401),
    ("app:word", "GET /machines", 200),
    ("app:word", "DELETE /members/1", 401),
    ("app:word", "GET /keys/shown", 200),
    ("app:word", "PUT /keys/shown value=2", 401),
    ("app:word", "DELETE /keys/shown", 401),
    ("app:word", "PUT /keys/top/own value=1", 401),
    ("app:word", "PUT /keys/top/own/a/b value=1&ttl=99", 201),
    ("app:word", "POST /keys/top/own value=1", 201),
    ("app:word", "GET /keys/top/own?recursive=true", 200),
    ("app:word", "GET /keys/top", 401),
    ("app:word", "PUT /keys/top/owner value=1", 401),
    ("app:word", "GET /keys/other?recursive=true", 401),
    ("app:word", "GET /keys/other?wait=true&recursive=true", 401),
    ("app:word", "DELETE /keys/other?recursive=true", 401),
    ("app:word", "DELETE /keys/top/own?recursive=true", 200),
];

#[tokio::test]
async fn users_have_only_their_v3_permissions() {
    let Some(etcdctl) = peer_or_skip("users_have_only_their_v3_permissions", "etcdctl") else { return };
    let (_dir, authority) = authority();
    let ca = format!("--trusted-ca-file={}", authority.file("ca.crt"));
    let (launch, url) = with_tls(
        decklog_program(),
        &authority,
        &[&ca, "--client-cert-auth", "--enable-v2", "--bcrypt-cost=4"],
    );
    let server = Server::launch(launch).await;
    for args in SETUP_CALLS {
        let mut command = Command::new(&etcdctl);
        command.arg(format!("--endpoints={}", server.launch.client_url())).args(args.split(' '));
        assert_eq!(CapturedProcess::run(&mut command, "", LIMIT).expect("it ends").code, Some(0), "{args}");
    }
    for &(user, line, status) in REQUESTS {
        let header = format!("Authorization: Basic {}\r\n", BASE64_STANDARD.encode(user));
        let mut stream = send(server.launch.client_port, line, if user.is_empty() { "" } else { &header });
        assert_eq!(http_client::read(&mut stream).expect(line).status, status, "{user} {line}");
    }
    for (name, key, status) in
        [("client", "shown", 200), ("client", "other/secret", 401), ("server", "shown", 401)]
    {
        let request = format!("GET /v2/keys/{key} HTTP/1.1\r\nHost: localhost\r\n\r\n");
        let response =
            exchange(&url, &client_tls(&authority, name), (WireProtocol::Http1, request.as_bytes())).await;
        assert_eq!(
            response.expect("the server answers"),
            format!("HTTP/1.1 {status}").as_bytes(),
            "{name} {key}"
        );
    }
}

/// Each change follows requests that the old password and permissions allowed.
#[tokio::test]
async fn changes_of_users_apply_to_the_next_request() {
    let server = Server::start(decklog_program(), &["--enable-v2", "--bcrypt-cost=4"]).await;
    let port = server.launch.client_port;
    let ctl = |args: &str, input: &str| {
        let mut command = Command::new(decklog_program());
        command.args(["ctl", "--endpoints", &server.launch.client_url()]).args(args.split(' '));
        assert_eq!(
            CapturedProcess::run(&mut command, input, LIMIT).expect("it ends").code,
            Some(0),
            "{args}"
        );
    };
    call(port, "PUT /keys/other value=1");
    SETUP_CALLS.into_iter().for_each(|args| ctl(args, ""));
    let steps: [(&str, &[&str], &str); 10] = [
        ("", &["app:wrong", "app:", "app:word2", "app:secret", "root:word", "client:word"], "app:word"),
        ("user passwd app --interactive=false", &["app:word"], "app:new"),
        ("user revoke-role app part", &["app:new"], ""),
        ("user grant-role app part", &["app:word"], "app:new"),
        ("user delete app", &["app:new"], ""),
        ("user add app:third", &["app:third"], ""),
        ("user grant-role app part", &["app:new", "app:word"], "app:third"),
        ("role revoke-permission part /v2/keys/other", &["app:third"], ""),
        ("role grant-permission part readwrite /v2/keys/other", &[], "app:third"),
        ("role delete part", &["app:third"], "root:secret"),
    ];
    for (change, refused, allowed) in steps {
        if !change.is_empty() {
            ctl(&format!("{change} --user=root:secret"), "new\n");
        }
        let allowed = Some(allowed).filter(|user| !user.is_empty()).map(|user| (user, 200));
        // The second pass sends each refused login directly after an accepted one.
        let first_pass = refused.iter().map(|user| (*user, 401)).chain(allowed);
        let second_pass = refused.iter().flat_map(|user| [(*user, 401)].into_iter().chain(allowed));
        for (user, status) in first_pass.chain(second_pass) {
            let header = format!("Authorization: Basic {}\r\n", BASE64_STANDARD.encode(user));
            for line in ["GET /keys/other", "PUT /keys/other value=2"] {
                let response = http_client::read(&mut send(port, line, &header)).expect(line);
                assert_eq!(response.status, status, "after `{change}`: {user} {line}");
            }
        }
    }
}

#[tokio::test]
async fn a_stream_ends_with_its_permission() {
    let server = Server::start(decklog_program(), &["--enable-v2", "--bcrypt-cost=4"]).await;
    let ctl = |args: &str| {
        let mut command = Command::new(decklog_program());
        command.args(["ctl", "--endpoints", &server.launch.client_url()]).args(args.split(' '));
        assert_eq!(CapturedProcess::run(&mut command, "", LIMIT).expect("it ends").code, Some(0), "{args}");
    };
    let send_as = |user: &str, line: &str| {
        let header = format!("Authorization: Basic {}\r\n", BASE64_STANDARD.encode(user));
        send(server.launch.client_port, line, &header)
    };
    let put = |value: &str| {
        let mut stream = send_as("root:secret", &format!("PUT /keys/shown value={value}"));
        assert!(http_client::read(&mut stream).expect("a response").status < 300);
    };
    let wait = |user| {
        let mut stream = send_as(user, "GET /keys/shown?wait=true&stream=true");
        read_through(&mut stream, "200 OK");
        stream
    };
    let anonymous = wait("");
    SETUP_CALLS.into_iter().for_each(&ctl);
    let mut app = wait("app:word");
    ctl("role add unrelated --user=root:secret");
    put("allowed");
    read_through(&mut app, "allowed");
    ctl("user revoke-role app part --user=root:secret");
    put("withheld");
    for (mut stream, value) in [(anonymous, "allowed"), (app, "withheld")] {
        let mut rest = String::new();
        stream.read_to_string(&mut rest).expect("the response ends");
        assert!(!rest.contains(value), "{rest}");
    }
}

#[tokio::test]
async fn the_flag_hosts_and_origins_limit_access() {
    let flags = ["--enable-v2", "--host-whitelist=127.0.0.1", "--cors=https://a.example"];
    let (off, on) =
        tokio::join!(Server::start(decklog_program(), &[]), Server::start(decklog_program(), &flags));
    assert_eq!(call(off.launch.client_port, "PUT /keys/a value=1").status, 404);
    assert_eq!(call(on.launch.peer_port, "PUT /keys/a value=1").status, 404);
    let request = b"GET /v2/keys HTTP/1.1\r\nHost: other.example\r\nConnection: close\r\n\r\n";
    assert_eq!(http_client::raw(on.launch.client_port, request).expect("an answer").status, 421);
    for (origin, is_allowed) in [("https://a.example", true), ("https://b.example", false)] {
        let response = http_client::read(&mut send(
            on.launch.client_port,
            "GET /keys",
            &format!("Origin: {origin}\r\n"),
        ));
        assert_eq!(
            response.expect("an answer").header("access-control-allow-origin"),
            is_allowed.then_some(origin)
        );
    }
}
