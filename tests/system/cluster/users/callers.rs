//! Compares authorization with etcd's, for every call by every kind of caller, over gRPC and the JSON gateway.
//! docs/internals/compatibility.md has the resulting table.
//! Each caller gets new servers, because the calls that it is allowed to make
//! change their state.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::LazyLock;

use bytes::Bytes;
use decklog::internal::api::GATEWAY_PATHS;
use decklog::internal::net::{Dialer, Target, WireProtocol};
use decklog::internal::wire::{DESCRIPTORS, PREFIX_BYTES};
use http_body_util::{BodyExt, Full};
use hyper::client::conn::http1::handshake;
use hyper_util::rt::TokioIo;
use prost_reflect::{DescriptorPool, DynamicMessage, MethodDescriptor};
use tonic::transport::Endpoint;

use super::calls::{self, Call};
use super::{TIMEOUT, log_in, prepare, response_text};
use crate::compat::transport::decode_response;
use crate::support::certificates::{Authority, CertificateOptions};
use crate::support::peers::peer_or_skip;
use crate::support::proxy::Proxy;
use crate::support::server::{Launch, Server, decklog_program};
use crate::tls::{authority, client_tls};

const ALLOWED: &str = "allowed";
const NO_USER: &str = "InvalidArgument: etcdserver: user name is empty";
const UNKNOWN_USER: &str = "FailedPrecondition: etcdserver: user name not found";
const DENIED: &str = "PermissionDenied: etcdserver: permission denied";
const INVALID: &str = "Unauthenticated: etcdserver: invalid auth token";
const RANGE_STREAM: &str = "/etcdserverpb.KV/RangeStream";

/// The calls that tell the kinds of callers apart.
const PROBES: [&str; 3] = ["MemberList ", "Range \"own/a\"", "UserList "];
/// Each caller's certificate and token, and the expected responses to `PROBES` over gRPC.
const CALLERS: [(Certificate, Token, [&str; 3]); 12] = [
    (Certificate::None, Token::None, [NO_USER; 3]),
    (Certificate::None, Token::Invalid, [INVALID; 3]),
    (Certificate::None, Token::Of("part"), [ALLOWED, ALLOWED, DENIED]),
    (Certificate::None, Token::Of("root"), [ALLOWED; 3]),
    (Certificate::Named("part"), Token::None, [ALLOWED, ALLOWED, DENIED]),
    (Certificate::Named("root"), Token::None, [ALLOWED; 3]),
    (Certificate::Named("unknown"), Token::None, [ALLOWED, DENIED, UNKNOWN_USER]),
    (Certificate::Named(""), Token::None, [ALLOWED, DENIED, NO_USER]),
    (Certificate::Named(""), Token::Invalid, [INVALID; 3]),
    (Certificate::Named(""), Token::Of("part"), [ALLOWED, ALLOWED, DENIED]),
    (Certificate::Named("root"), Token::Of("idle"), [ALLOWED, DENIED, DENIED]),
    (Certificate::OnlyVerified("root"), Token::None, [NO_USER; 3]),
];

/// The methods of `proto/` that etcd has, too.
static METHODS: LazyLock<Vec<MethodDescriptor>> = LazyLock::new(|| {
    let pool = DescriptorPool::decode(DESCRIPTORS).expect("the built-in descriptors are valid");
    let services = pool.services().filter(|service| !service.full_name().starts_with("decklog"));
    services.flat_map(|service| service.methods().collect::<Vec<_>>()).collect()
});

#[derive(Clone, Copy, Debug)]
enum Certificate {
    /// The server requests no client certificate.
    None,
    /// The client certificate has this Common Name, and the server runs with `--client-cert-auth`.
    Named(&'static str),
    /// The client certificate has this Common Name, but the server only verifies it: it runs with `--trusted-ca-file`
    /// and without `--client-cert-auth`.
    OnlyVerified(&'static str),
}

#[derive(Clone, Copy, Debug)]
enum Token {
    None,
    Invalid,
    Of(&'static str),
}

/// How calls reach Decklog. They always reach etcd directly.
#[derive(Clone, Copy, PartialEq)]
enum Route {
    Direct,
    Proxy,
}

/// A server with users, and one of its clients.
struct Session {
    server: Server,
    dialer: Dialer,
    token: String,
    authority: Authority,
    _certificates: tempfile::TempDir,
}

impl Session {
    /// Starts a server with users, and connects a client. The server has only a TLS URL, because etcd's gateway would
    /// otherwise call the server without a certificate.
    async fn start(binary: &Path, server_name: &str, certificate: Certificate, token: Token) -> Self {
        let (dir, authority) = authority();
        let flags =
            ["--bcrypt-cost=4", "--unsafe-no-fsync", "--heartbeat-interval=20", "--election-timeout=200"];
        let mut launch = Launch::new(binary, &flags);
        let url = launch.client_url().replace("http", "https");
        let trust = format!("--trusted-ca-file={}", authority.file("ca.crt"));
        let (name, checks) = match certificate {
            Certificate::None => ("client", Vec::new()),
            Certificate::Named(name) => (name, vec![trust, "--client-cert-auth".to_owned()]),
            Certificate::OnlyVerified(name) => (name, vec![trust]),
        };
        for name in [server_name, name] {
            authority.sign(name, &CertificateOptions::default());
        }
        launch.more_flags.extend(checks);
        launch.more_flags.extend([
            format!("--listen-client-urls={url}"),
            format!("--advertise-client-urls={url}"),
            format!("--cert-file={}", authority.file(&format!("{server_name}.crt"))),
            format!("--key-file={}", authority.file(&format!("{server_name}.key"))),
        ]);
        let tls = client_tls(&authority, name).load().expect("the files are valid");
        let dialer = Dialer { target: Target::of(&url).expect("a valid URL"), tls };
        let endpoint = Endpoint::from_shared(launch.client_url()).expect("a valid URL");
        let channel = endpoint.connect_with_connector_lazy(dialer.clone());
        let mut server = Server { process: launch.spawn(), launch, channel };
        server.wait_until_it_serves().await;
        // etcd serves before it knows the version of its cluster, and refuses downgrades until then.
        assert!(binary == decklog_program() || server.wait_for_log("set initial cluster version").await);
        prepare(&server.channel).await.expect("users and keys are created");
        let token = match token {
            Token::None => String::new(),
            Token::Invalid => "abc.7".to_owned(),
            Token::Of(user) => log_in(&server.channel, user).await.expect("the password is correct"),
        };
        Self { server, dialer, token, authority, _certificates: dir }
    }

    /// Routes all further gRPC calls through a proxy with TLS. The caller presents root's certificate to the proxy.
    async fn add_proxy(&mut self) -> Proxy {
        let (member, authority) =
            ([self.server.launch.client_url().replace("http", "https")], &self.authority);
        let flags = ["--advertise-client-url=", "--trusted-ca-file", &authority.file("ca.crt")];
        let proxy = Proxy::grpc_with_tls(&member, authority, &flags).await;
        authority.sign("root", &CertificateOptions::default());
        let tls = client_tls(authority, "root").load().expect("the files are valid");
        let dialer = Dialer { target: Target::of(&proxy.secure_url()).expect("a valid URL"), tls };
        let endpoint = Endpoint::from_shared(proxy.url()).expect("a valid URL");
        self.server.channel = endpoint.connect_with_connector_lazy(dialer);
        proxy
    }

    async fn grpc(&self, call: &Call) -> String {
        let mut call = call.clone();
        // etcd 3.5 lacks RangeStream, so it gets a Range call, which needs the same permissions.
        if call.path == RANGE_STREAM && self.server.launch.program != decklog_program() {
            call.path = "/etcdserverpb.KV/Range";
        }
        response_text(&self.server.channel, &self.token, &call).await
    }

    /// Makes a call through the JSON gateway, and returns the first response in the same text form as `grpc`. Returns
    /// `None` if the gateway does not offer the call.
    async fn json(&self, call: &Call, headers: &[(&str, &str)]) -> Option<String> {
        let (path, ..) =
            GATEWAY_PATHS.iter().find(|(_, service, name)| call.path == format!("/{service}/{name}"))?;
        let method = METHODS.iter().find(|method| path_of(method) == call.path).expect("a known method");
        let message = DynamicMessage::decode(method.input(), call.message.clone()).expect("a valid request");
        let mut request = http::Request::post(format!("/v3/{path}")).header("host", "localhost");
        let token = [("authorization", self.token.as_str())];
        for (name, value) in token.iter().chain(headers).filter(|(_, value)| !value.is_empty()) {
            request = request.header(*name, *value);
        }
        let body = Full::new(serde_json::to_vec(&message).expect("it has a JSON form").into());
        let response =
            tokio::time::timeout(TIMEOUT, self.first_line(request.body(body).expect("a valid request")));
        let (status, line) = response.await.unwrap_or_else(|error| panic!("{}: {error}", call.name));
        if !line.is_empty() && !line.starts_with('{') {
            return Some(format!("{status}: {line}"));
        }
        Some(match decode_response(method, line.as_bytes()).as_deref() {
            Ok([first, ..]) => (call.describe)(first.slice(PREFIX_BYTES..)),
            Ok([]) => "the stream ended".to_owned(),
            Err(status) => format!("{:?}: {}", status.code(), status.message()),
        })
    }

    async fn first_line(&self, request: http::Request<Full<Bytes>>) -> (http::StatusCode, String) {
        let stream = self.dialer.target.connect(&self.dialer.tls, WireProtocol::Http1).await;
        let (mut sender, connection) =
            handshake(TokioIo::new(stream.expect("it listens"))).await.expect("HTTP");
        tokio::spawn(connection);
        let mut response = sender.send_request(request).await.expect("the server answers");
        let mut text = Vec::new();
        while !text.contains(&b'\n')
            && let Some(frame) = response.body_mut().frame().await
        {
            text.extend(frame.expect("the body is whole").into_data().unwrap_or_default());
        }
        (response.status(), String::from_utf8_lossy(&text).lines().next().unwrap_or_default().to_owned())
    }
}

fn path_of(method: &MethodDescriptor) -> String {
    format!("/{}/{}", method.parent_service().full_name(), method.name())
}

fn every_call(peer_url: &str) -> Vec<Call> {
    let streams = calls::ranges().map(|range| Call {
        path: RANGE_STREAM,
        name: format!("streamed {}", range.name),
        ..range
    });
    streams.chain(calls::all("lock", peer_url)).chain([calls::disable()]).collect()
}

/// The name of each call with its response.
type Responses = Vec<(String, String)>;

fn response_to<'a>(responses: &'a Responses, call: &str) -> &'a str {
    &responses.iter().find(|(name, _)| name == call).expect("the call was made").1
}

/// Makes every call at both etcd and Decklog, and panics if the responses differ unexpectedly. Returns Decklog's
/// responses for each caller.
async fn compare(
    etcd: &Path,
    route: Route,
    send: impl AsyncFn(&Session, &Call) -> Option<String>,
) -> Vec<Responses> {
    let (mut all, mut differences) = (Vec::new(), Vec::new());
    for (certificate, token, _) in CALLERS {
        // The proxy's own certificate has no name, and identifies nobody.
        let fits_proxy = matches!(
            (certificate, token),
            (Certificate::None, _) | (Certificate::Named(""), Token::Invalid | Token::Of(_))
        );
        if route == Route::Proxy && !fits_proxy {
            continue;
        }
        let responses = async |binary: &Path| {
            // etcd's gateway authenticates with the Common Name of the server's certificate. An empty name gives the
            // caller no extra permissions.
            let mut session = Session::start(binary, "", certificate, token).await;
            let has_proxy = route == Route::Proxy && binary == decklog_program();
            let _proxy = if has_proxy { Some(session.add_proxy().await) } else { None };
            let mut responses = Responses::new();
            for call in every_call(&session.server.launch.peer_url()) {
                responses.extend(send(&session, &call).await.map(|response| (call.name.clone(), response)));
            }
            responses
        };
        let (from_etcd, from_decklog) = tokio::join!(responses(etcd), responses(decklog_program()));
        for ((name, expected), (_, found)) in from_etcd.iter().zip(&from_decklog) {
            // In etcd 3.5, Status requires root. Since 3.7, it needs the same permissions as MemberList.
            let expected =
                if name == "Status " { response_to(&from_etcd, "MemberList ") } else { expected.as_str() };
            if expected != found && (name == "Status " || !calls::is_intended(name, expected, found)) {
                differences.push(format!(
                    "{certificate:?}, {token:?}, {name}: etcd {expected:?}, Decklog {found:?}"
                ));
            }
        }
        all.push(from_decklog);
    }
    assert!(differences.is_empty(), "{} answers differ:\n{}", differences.len(), differences.join("\n"));
    all
}

#[test]
fn the_calls_cover_the_protos() {
    let made: BTreeSet<String> = every_call("").iter().map(|call| call.path.to_owned()).collect();
    assert_eq!(made, METHODS.iter().map(path_of).collect::<BTreeSet<_>>());
}

#[tokio::test]
async fn grpc_callers_are_authorized_as_in_etcd() {
    let Some(etcd) = peer_or_skip("grpc_callers_are_authorized_as_in_etcd", "etcd") else { return };
    let all = compare(&etcd, Route::Direct, async |session, call| Some(session.grpc(call).await)).await;
    for ((certificate, token, expected), responses) in CALLERS.into_iter().zip(&all) {
        assert_eq!(PROBES.map(|call| response_to(responses, call)), expected, "{certificate:?}, {token:?}");
    }
}

#[tokio::test]
async fn callers_through_the_proxy_are_authorized_as_in_etcd() {
    let Some(etcd) = peer_or_skip("callers_through_the_proxy_are_authorized_as_in_etcd", "etcd") else {
        return;
    };
    let all = compare(&etcd, Route::Proxy, async |session, call| Some(session.grpc(call).await)).await;
    let may_read: Vec<_> = all.iter().map(|responses| response_to(responses, PROBES[1])).collect();
    assert_eq!(may_read, [NO_USER, INVALID, ALLOWED, ALLOWED, INVALID, ALLOWED]);
}

#[tokio::test]
async fn json_callers_are_authorized_as_in_etcd() {
    let Some(etcd) = peer_or_skip("json_callers_are_authorized_as_in_etcd", "etcd") else { return };
    let all = compare(&etcd, Route::Direct, async |session, call| session.json(call, &[]).await).await;
    for ((certificate, token, expected), responses) in CALLERS.into_iter().zip(&all) {
        if matches!(certificate, Certificate::Named(name) if !name.is_empty()) {
            assert!(
                responses.iter().all(|(_, text)| text.starts_with("400 Bad Request: CommonName")),
                "{responses:?}"
            );
        } else {
            assert_eq!(
                PROBES.map(|call| response_to(responses, call)),
                expected,
                "{certificate:?}, {token:?}"
            );
        }
    }
}

/// For a JSON request without a token, etcd uses the Common Name of its own certificate, or no name if the request has
/// an `Accept` header. Decklog uses the client's certificate in both cases.
#[tokio::test]
async fn the_gateway_does_not_authenticate_with_the_server_certificate() {
    let Some(etcd) = peer_or_skip("the_gateway_does_not_authenticate_with_the_server_certificate", "etcd")
    else {
        return;
    };
    let (calls, nameless) = (every_call(""), [ALLOWED, DENIED, NO_USER]);
    for (binary, responses) in
        [(etcd.as_path(), [[ALLOWED; 3], [NO_USER; 3]]), (decklog_program(), [nameless; 2])]
    {
        let session = Session::start(binary, "root", Certificate::Named(""), Token::None).await;
        for (accept, responses) in ["", "*/*"].into_iter().zip(responses) {
            for (name, expected) in PROBES.into_iter().zip(responses) {
                let call = calls.iter().find(|call| call.name == name).expect("a known call");
                let found = session.json(call, &[("accept", accept)]).await;
                assert_eq!(found.as_deref(), Some(expected), "{binary:?}, Accept {accept:?}, {name}");
            }
        }
    }
}
