//! Tests TLS files, flags and clients that users bring from etcd. Each must either work, or cause a message with the
//! cause and the remedy.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use decklog::internal::net::TlsArguments;

use super::{authority, client_tls, get, with_tls};
use crate::support::captured::CapturedProcess;
use crate::support::peers::peer_or_skip;
use crate::support::server::{Launch, Server, decklog_program};
use crate::support::until::{LIMIT, until};

/// Runs openssl in `dir`. Returns its stdout, even if it fails.
pub(super) fn openssl(dir: &str, args: &str) -> String {
    let mut command = Command::new("openssl");
    let output = CapturedProcess::run(command.current_dir(dir).args(args.split(' ')), "", LIMIT);
    output.expect("openssl ends").stdout_text()
}

fn decklog_and_etcd(test: &str) -> impl Iterator<Item = PathBuf> {
    [Some(decklog_program().to_owned()), peer_or_skip(test, "etcd")].into_iter().flatten()
}

/// Starts Decklog, checks that it exits with code 1, and returns its stderr.
pub(super) fn startup_error(launch: &Launch) -> String {
    let output = CapturedProcess::run(Command::new(decklog_program()).args(launch.args()), "", LIMIT);
    let output = output.expect("the server ends in time");
    assert_eq!(output.code, Some(1), "{output:?}");
    output.stderr_text()
}

/// If no extension is given, OpenSSL 3.0 creates an X.509 version 1 certificate. Later releases create version 3
/// without alternative names.
#[tokio::test]
async fn certificates_without_extensions_work_on_both_ends() {
    let (_dir, authority) = authority();
    let dir = authority.file("");
    openssl(&dir, "req -x509 -newkey ed25519 -nodes -subj /CN=ca -keyout ca.key -out ca.crt");
    openssl(&dir, "req -new -key server.key -subj /CN=localhost -out server.csr");
    openssl(&dir, "x509 -req -in server.csr -CA ca.crt -CAkey ca.key -set_serial 1 -out server.crt");
    assert!(!openssl(&dir, "x509 -in server.crt -text").contains("Alternative Name"));
    for binary in decklog_and_etcd("certificates_without_extensions_work_on_both_ends") {
        let (launch, url) =
            with_tls(&binary, &authority, &[&format!("--trusted-ca-file={}", authority.file("ca.crt"))]);
        let _server = Server::launch(launch).await;
        let tls = client_tls(&authority, "server");
        // As in Go, a server certificate without alternative names is valid for no host.
        let refused = get(&url, &tls).await.expect_err("the host is not in the certificate");
        assert!(refused.contains("not valid for name \"127.0.0.1\""), "{refused}");
        let tls = TlsArguments { insecure_skip_tls_verify: true, ..tls };
        assert_eq!(get(&url, &tls).await.as_deref(), Ok("HTTP/1.1 200"), "{}", binary.display());
    }
}

#[test]
fn private_key_encoding_is_detected_regardless_of_the_label() {
    let (_dir, authority) = authority();
    let dir = authority.file("");
    for key_type in ["rsa:2048", "ec -pkeyopt ec_paramgen_curve:P-256", "ed25519"] {
        openssl(&dir, &format!("req -x509 -newkey {key_type} -nodes -subj /CN=a -keyout a.key -out a.crt"));
        let encodings = ["pkey -in a.key", "pkey -in a.key -traditional"].map(|args| openssl(&dir, args));
        // Ed25519 has no traditional encoding.
        assert_eq!(encodings[1].contains("END"), key_type != "ed25519");
        for text in encodings.iter().filter(|text| text.contains("END")) {
            let body: String = text.split_inclusive('\n').filter(|line| !line.starts_with('-')).collect();
            for label in ["", "RSA ", "EC ", "ECDSA ", "ED25519 "] {
                let text =
                    format!("-----BEGIN {label}PRIVATE KEY-----\n{body}-----END {label}PRIVATE KEY-----\n");
                fs::write(authority.file("a.key"), &text).expect("written");
                assert_eq!(
                    client_tls(&authority, "a").load().err().map(|error| error.to_string()),
                    None,
                    "{text}"
                );
            }
        }
    }
}

#[tokio::test]
async fn tokens_are_signed_with_a_mislabelled_key() {
    let (_dir, authority) = authority();
    let sec1 = openssl(&authority.file(""), "pkey -in server.key -traditional");
    fs::write(authority.file("jwt.key"), sec1.replace("EC PRIVATE", "PRIVATE")).expect("written");
    let flag = format!("--auth-token=jwt,sign-method=ES384,priv-key={}", authority.file("jwt.key"));
    // The server checks at startup that the key can sign.
    Server::start(decklog_program(), &[&flag]).await.stop().await;
}

#[tokio::test]
async fn a_truncated_ca_is_skipped() {
    let (_dir, authority) = authority();
    let good = fs::read_to_string(authority.file("ca.crt")).expect("the file exists");
    let truncated = format!("{}\n", &good[..150]);
    let flag = format!("--trusted-ca-file={}", authority.file("bundle.crt"));
    for binary in decklog_and_etcd("a_truncated_ca_is_skipped") {
        fs::write(authority.file("bundle.crt"), [&*truncated, &good, &truncated].concat()).expect("written");
        let (launch, url) = with_tls(&binary, &authority, &[&flag]);
        let server = Server::launch(launch).await;
        assert_eq!(get(&url, &client_tls(&authority, "client")).await.as_deref(), Ok("HTTP/1.1 200"));
        let log = server.stop().await.log();
        assert!(binary != decklog_program() || log.contains("skipping malformed certificates"), "{log}");
    }
    let commented: String = good.lines().map(|line| format!("# {line}\n")).collect();
    for (text, why) in [(truncated, "a PEM block is truncated"), (commented, "text precede BEGIN")] {
        fs::write(authority.file("bundle.crt"), text).expect("written");
        let refused = startup_error(&with_tls(decklog_program(), &authority, &[&flag]).0);
        assert!(refused.contains(why), "{refused}");
    }
}

#[tokio::test]
async fn files_are_not_read_without_an_https_url() {
    let flags = ["--trusted-ca-file=missing", "--cert-file=missing", "--key-file=missing"];
    for binary in decklog_and_etcd("files_are_not_read_without_an_https_url") {
        let log = Server::start(&binary, &flags).await.stop().await.log();
        for warning in ["--trusted-ca-file has no effect", "--cert-file has no effect"] {
            assert!(binary != decklog_program() || log.contains(warning), "{log}");
        }
    }
}

#[test]
fn weak_keys_and_suites_alone_are_refused_with_remedy() {
    let (_dir, authority) = authority();
    let suite = "--cipher-suites=TLS_RSA_WITH_AES_256_GCM_SHA384";
    let misspelt = "--cipher-suites=TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256,TLS_RSA_WITH_AES";
    for flag in [suite, misspelt] {
        let refused = startup_error(&with_tls(decklog_program(), &authority, &[flag]).0);
        assert!(refused.contains("is not supported; choose from TLS_"), "{refused}");
    }
    openssl(
        &authority.file(""),
        "req -x509 -newkey rsa:1024 -nodes -subj /CN=a -keyout server.key -out server.crt",
    );
    let refused = startup_error(&with_tls(decklog_program(), &authority, &[]).0);
    assert!(refused.contains("has a weak or unknown key: use RSA with 2048"), "{refused}");
}

#[tokio::test]
async fn unusual_clients_connect_or_are_explained() {
    let (_dir, authority) = authority();
    let suites =
        "--cipher-suites=TLS_ECDHE_ECDSA_WITH_AES_128_CBC_SHA,TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256";
    let (launch, url) = with_tls(decklog_program(), &authority, &[suites]);
    let server = Server::launch(launch).await;
    for (offered, refused) in [
        ("-tls1_3 -groups P-521", None),
        ("-tls1_2 -groups P-521:P-384 -cipher ECDHE-ECDSA-AES128-GCM-SHA256", None),
        ("-tls1_3 -groups X448", Some("offers no usable curve: enable X25519")),
        ("-tls1_2 -cipher ECDHE-ECDSA-AES128-SHA", Some("offers no usable cipher suite: enable one")),
        ("-tls1_1 -cipher DEFAULT@SECLEVEL=0", Some("like BusyBox and TLS before 1.2: use another client")),
        ("-servername localhost:2379", Some("not a valid host name")),
    ] {
        let args = format!("s_client -connect {} {offered}", url.trim_start_matches("https://"));
        let output = openssl(&authority.file(""), &args);
        assert_eq!(output.contains("Cipher is (NONE)"), refused.is_some(), "{offered}: {output}");
        match refused {
            Some(why) => until(why, async || server.launch.log().contains(why)).await,
            None => assert!(output.contains("ECDH, secp521r1"), "{offered}: {output}"),
        }
    }
    let warning = "includes weak cipher suites, which are not offered: TLS_ECDHE_ECDSA_WITH_AES_128_CBC_SHA";
    assert_eq!(server.launch.log().matches(warning).count(), 1, "{}", server.launch.log());
}

#[tokio::test]
async fn a_client_gets_its_first_curve_after_one_hello() {
    let (_dir, authority) = authority();
    let (launch, url) = with_tls(decklog_program(), &authority, &[]);
    let _server = Server::launch(launch).await;
    for (offered, chosen) in [
        ("-tls1_3 -groups X25519:P-256:P-384:P-521", "X25519"),
        ("-tls1_3 -groups P-256:P-384:X25519", "ECDH, prime256v1"),
        ("-tls1_3 -groups P-384:X25519:P-256", "ECDH, secp384r1"),
        ("-tls1_3 -groups P-521:P-384:X25519", "ECDH, secp521r1"),
        ("-tls1_2 -groups X25519:P-256:P-384", "X25519"),
    ] {
        let args = format!("s_client -msg -connect {} {offered}", url.trim_start_matches("https://"));
        let output = openssl(&authority.file(""), &args);
        assert_eq!(output.matches("ClientHello").count(), 1, "{offered}: {output}");
        assert!(output.contains(&format!("Temp Key: {chosen}")), "{offered}: {output}");
    }
}

/// Opening a pipe without a writer blocks, so a process that reads these CAs never finishes.
#[tokio::test]
async fn the_cas_of_the_system_are_read_only_for_tls() {
    let (_dir, authority) = authority();
    let (pipe, ca) = (authority.file("pipe"), authority.file("ca.crt"));
    assert!(Command::new("mkfifo").arg(&pipe).status().expect("mkfifo runs").success());
    let mut launch = Launch::new(decklog_program(), &[]);
    launch.variables.push(("SSL_CERT_FILE".into(), (&pipe).into()));
    let plain = Server::launch(launch).await;
    let (launch, url) = with_tls(decklog_program(), &authority, &[]);
    let _server = Server::launch(launch).await;
    for (url, system_cas) in [(plain.launch.client_url(), pipe), (url, ca)] {
        let mut command = Command::new(decklog_program());
        command.args(["ctl", "get", "key", "--endpoints", &url]).env("SSL_CERT_FILE", system_cas);
        let output = CapturedProcess::run(&mut command, "", LIMIT).expect("the command ends");
        assert_eq!(output.code, Some(0), "{url}: {output:?}");
    }
}

#[test]
fn pem_files_with_extra_text_are_read_or_explained() {
    let (_dir, authority) = authority();
    let names = ["ca.crt", "client.crt", "client.key"];
    let [ca, certificate, key] =
        names.map(|name| fs::read_to_string(authority.file(name)).expect("it exists"));
    let load_error = |texts: [String; 3]| {
        names
            .iter()
            .zip(texts)
            .for_each(|(name, text)| fs::write(authority.file(name), text).expect("written"));
        client_tls(&authority, "client").load().err().map(|error| error.to_string()).unwrap_or_default()
    };
    assert_eq!(load_error([&ca, &certificate, &key].map(|text| format!("0 s:CN = a\n{text}"))), "");
    assert_eq!(load_error([&ca, &certificate, &key].map(|text| text.replace('\n', "\r\n\r\n"))), "");
    let indented = |text: &String| text.lines().map(|line| format!("    {line}\n")).collect::<String>();
    assert_eq!(load_error([&ca, &certificate, &key].map(indented)), "");
    assert_eq!(load_error([ca.clone(), certificate.clone(), format!("# {key}{key}")]), "");
    let with_ca = |text: String| load_error([text, certificate.clone(), key.clone()]);
    for label in ["X509 CERTIFICATE", "TRUSTED CERTIFICATE"] {
        assert_eq!(with_ca(ca.replace("CERTIFICATE", label)), "");
    }
    let rejected = openssl(&authority.file(""), "x509 -in ca.crt -trustout -addreject serverAuth");
    assert!(with_ca(rejected).contains("has OpenSSL's trust settings"));
    assert!(with_ca(format!("ca: {ca}")).ends_with("text precede BEGIN on its line; remove them"));
}

/// etcd ignores an indented PEM block, so an operator may have indented a CA to disable it.
#[tokio::test]
async fn an_indented_ca_among_others_is_not_trusted() {
    let ((_dir, authority), (_other_dir, other)) = (authority(), authority());
    let [correct_ca, other_ca] =
        [&authority, &other].map(|one| fs::read_to_string(one.file("ca.crt")).expect("it exists"));
    let (launch, url) = with_tls(decklog_program(), &authority, &[]);
    let _server = Server::launch(launch).await;
    for (text, is_trusted) in
        [(format!("{correct_ca} {other_ca}"), true), (format!(" {correct_ca}{other_ca}"), false)]
    {
        fs::write(authority.file("ca.crt"), text).expect("written");
        assert_eq!(get(&url, &client_tls(&authority, "client")).await.is_ok(), is_trusted);
    }
}

#[tokio::test]
async fn public_key_encoding_is_detected_regardless_of_the_label() {
    let (_dir, authority) = authority();
    let dir = authority.file("");
    openssl(&dir, "genpkey -algorithm RSA -out jwt.key");
    let relabelled = openssl(&dir, "pkey -in jwt.key -pubout").replace("PUBLIC KEY", "RSA PUBLIC KEY");
    for text in [relabelled, openssl(&dir, "rsa -in jwt.key -RSAPublicKey_out")] {
        fs::write(authority.file("jwt.pub"), text).expect("written");
        let (private, public) = (authority.file("jwt.key"), authority.file("jwt.pub"));
        // The server checks at startup that the public key verifies a signature.
        let flag = format!("--auth-token=jwt,sign-method=RS256,priv-key={private},pub-key={public}");
        Server::start(decklog_program(), &[&flag]).await.stop().await;
    }
}
