//! Tokens of every signing method, with keys from openssl.

use std::io::Write;
use std::process::Command;

use super::*;
use crate::config::{SIGNING_METHODS, Setting};

fn openssl(dir: &std::path::Path, args: &str) {
    let output =
        Command::new("openssl").args(args.split(' ')).current_dir(dir).output().expect("openssl runs");
    assert!(output.status.success(), "openssl {args}: {output:?}");
}

/// `cargo test` must pass without other programs. The gate installs OpenSSL, and reports each skip.
fn has_openssl() -> bool {
    let version =
        Command::new("openssl").arg("version").output().map(|output| output.stdout).unwrap_or_default();
    let found = version.strip_prefix(b"OpenSSL ").is_some_and(|number| !number.starts_with(b"1."));
    if !found {
        std::io::stderr()
            .write_all(b"SKIPPED a test of JWT keys: OpenSSL 3 is missing\n")
            .expect("stderr is open");
    }
    found
}

/// Creates the key files of a method: `private` and `public`.
fn make_keys(dir: &std::path::Path, method: &str) {
    let new = match method {
        "ES256" => "genpkey -algorithm EC -pkeyopt ec_paramgen_curve:P-256 -out private",
        // The format of older tools.
        "ES384" => "ecparam -name secp384r1 -genkey -noout -out private",
        "ES512" => "genpkey -algorithm EC -pkeyopt ec_paramgen_curve:P-521 -out private",
        "EdDSA" => "genpkey -algorithm ED25519 -out private",
        "RS384" => "genrsa -traditional -out private 2048",
        method if method.starts_with("HS") => {
            std::fs::write(dir.join("private"), rand::random::<[u8; 32]>()).expect("written");
            return;
        }
        _ => "genrsa -out private 2048",
    };
    openssl(dir, new);
    openssl(dir, "pkey -in private -pubout -out public");
}

fn config(dir: &std::path::Path, method: SigningMethod, (private, public): (bool, bool)) -> JwtConfig {
    let file = |name: &str| NamedFile { path: dir.join(name), setting: Setting::flag("auth-token") };
    JwtConfig {
        method,
        private: private.then(|| file("private")),
        public: public.then(|| file("public")),
        ttl: std::time::Duration::from_secs(300),
    }
}

fn identity() -> Identity {
    Identity { user: "größe \"x\"".to_owned(), revision: 7 }
}

/// A change of the files counts at its second check.
fn reload_twice(jwt: &Jwt) -> Result<bool, Error> {
    assert!(!jwt.reload().expect("the files are not loaded yet"));
    jwt.reload()
}

#[test]
fn tokens_of_every_signing_method_are_verified() {
    if !has_openssl() {
        return;
    }
    for method in SIGNING_METHODS {
        let dir = tempfile::tempdir().expect("a folder");
        make_keys(dir.path(), method.name);
        let has_public = dir.path().join("public").exists();
        let signing = Jwt::load(config(dir.path(), method, (true, has_public))).expect("the keys are good");
        let token = signing.sign(&identity()).expect("signed");
        assert_eq!(signing.check(&token), Some(identity()), "{method:?}");
        assert_eq!(signing.check(&token), Some(identity()), "{method:?}, cached");
        let (text, signed) = token.rsplit_once('.').expect("three parts");
        let other = BASE64.encode(json!({ "username": "root", "revision": 7 }).to_string());
        let header = text.split_once('.').expect("two parts").0;
        for forged in
            [format!("{header}.{other}.{signed}"), format!("{text}."), text.to_owned(), String::new()]
        {
            assert_eq!(signing.check(&forged), None, "{method:?}: {forged}");
        }
        if has_public {
            let verifying = Jwt::load(config(dir.path(), method, (false, true))).expect("the key is good");
            assert_eq!(verifying.check(&token), Some(identity()), "{method:?}");
            assert_eq!(verifying.sign(&identity()), None);
            make_keys(dir.path(), method.name);
            std::fs::copy(dir.path().join("private"), dir.path().join("other")).expect("copied");
            let signer = Jwt::load(config(dir.path(), method, (true, false))).expect("the key is good");
            assert_eq!(signer.check(&token), None, "{method:?}: of other keys");
        }
    }
}

#[test]
fn the_label_of_a_key_does_not_matter() {
    if !has_openssl() {
        return;
    }
    // PKCS#8, PKCS#1, SEC1, and PKCS#8 of the other algorithms.
    let names = ["RS256", "RS384", "ES384", "ES256", "EdDSA"];
    for method in SIGNING_METHODS.into_iter().filter(|method| names.contains(&method.name)) {
        let dir = tempfile::tempdir().expect("a folder");
        make_keys(dir.path(), method.name);
        let pem = std::fs::read_to_string(dir.path().join("private")).expect("read");
        let body: String = pem.split_inclusive('\n').filter(|line| !line.starts_with("-----")).collect();
        for kind in ["", "RSA ", "EC ", "ECDSA ", "ED25519 "] {
            let pem = format!("-----BEGIN {kind}PRIVATE KEY-----\n{body}-----END {kind}PRIVATE KEY-----\n");
            std::fs::write(dir.path().join("private"), pem).expect("written");
            let jwt = Jwt::load(config(dir.path(), method, (true, true)));
            let jwt = jwt.unwrap_or_else(|error| panic!("{method:?} as {kind}PRIVATE KEY: {error}"));
            assert_eq!(jwt.check(&jwt.sign(&identity()).expect("signed")), Some(identity()));
        }
    }
}

/// Users stay logged in when the keys change.
#[test]
fn previous_keys_stay_valid_after_a_reload() {
    if !has_openssl() {
        return;
    }
    let dir = tempfile::tempdir().expect("a folder");
    let method = SIGNING_METHODS.into_iter().find(|method| method.name == "ES256").expect("a known method");
    make_keys(dir.path(), method.name);
    let jwt = Jwt::load(config(dir.path(), method, (true, true))).expect("the keys are good");
    assert!(!jwt.reload().expect("nothing is new"));
    let before = jwt.sign(&identity()).expect("signed");
    let private = std::fs::read(dir.path().join("private")).expect("read");
    make_keys(dir.path(), method.name);
    let public = std::fs::read(dir.path().join("public")).expect("read");
    // For a moment the two files do not match.
    std::fs::write(dir.path().join("private"), &private).expect("written");
    assert!(matches!(reload_twice(&jwt), Err(Error::Mismatch)));
    assert_eq!(jwt.check(&before), Some(identity()));
    std::fs::write(dir.path().join("private"), b"no key").expect("written");
    reload_twice(&jwt).expect_err("it is no key");
    make_keys(dir.path(), method.name);
    assert_ne!(std::fs::read(dir.path().join("public")).expect("read"), public);
    assert!(reload_twice(&jwt).expect("they are good"));
    let after = jwt.sign(&identity()).expect("signed");
    assert_eq!((jwt.check(&before), jwt.check(&after)), (Some(identity()), Some(identity())));
    jwt.previous_keys.lock().iter_mut().for_each(|(_, until)| *until = Instant::now());
    assert!(!jwt.reload().expect("nothing is new"));
    assert_eq!((jwt.check(&before), jwt.check(&after)), (None, Some(identity())));
}

/// A slow writer first empties the file, and then writes it in pieces.
#[test]
fn empty_and_unfinished_secrets_are_never_used() {
    let dir = tempfile::tempdir().expect("a folder");
    let write = |secret: &[u8]| std::fs::write(dir.path().join("private"), secret).expect("written");
    let load = || Jwt::load(config(dir.path(), SIGNING_METHODS[0], (true, false)));
    write(b"the old secret");
    let jwt = load().expect("the key is good");
    let accepts = |secret: &[u8]| {
        let claims = BASE64.encode(r#"{"username":"root","revision":999}"#);
        let text = format!("{}.{claims}", BASE64.encode(r#"{"alg":"HS256"}"#));
        let signed = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, secret), text.as_bytes());
        jwt.check(&format!("{text}.{}", BASE64.encode(signed))).is_some()
    };
    for empty in [&b""[..], b"\n", b" \r\n", &[0; 32]] {
        write(empty);
        assert!(load().is_err_and(|error| error.to_string().contains("it is empty")), "{empty:?}");
        reload_twice(&jwt).expect_err("it is empty");
        assert!(!accepts(empty), "{empty:?}");
    }
    write(b"t");
    assert!(!jwt.reload().expect("the file is not loaded yet"));
    write(b"the new secret");
    assert!(reload_twice(&jwt).expect("the key is good"));
    assert_eq!(
        [&b""[..], b"t", b"the old secret", b"the new secret"].map(accepts),
        [false, false, true, true]
    );
}

#[test]
fn expired_and_incomplete_tokens_are_refused() {
    let dir = tempfile::tempdir().expect("a folder");
    make_keys(dir.path(), "HS256");
    let jwt = Jwt::load(config(dir.path(), SIGNING_METHODS[0], (true, false))).expect("the key is good");
    let token = |claims: Value| {
        let text = format!("{}.{}", BASE64.encode(r#"{"alg":"HS256"}"#), BASE64.encode(claims.to_string()));
        let signed = jwt.keys.load().sign(text.as_bytes()).expect("signed");
        format!("{text}.{}", BASE64.encode(signed))
    };
    let now = unix_seconds();
    for (claims, is_good) in [
        (json!({ "username": "a", "revision": 1 }), true),
        (json!({ "username": "a", "revision": 1, "exp": now + 100 }), true),
        (json!({ "username": "a", "revision": 1, "exp": now }), false),
        (json!({ "username": "a", "revision": 1, "exp": "1" }), false),
        (json!({ "username": "a", "revision": 1, "nbf": now + 100 }), false),
        (json!({ "username": "a" }), false),
        (json!({ "revision": 1 }), false),
    ] {
        assert_eq!(jwt.check(&token(claims.clone())).is_some(), is_good, "{claims}");
    }
}
