//! JSON Web Tokens. The parts of the input are the header and the claims, which the target encodes and signs.

use std::sync::LazyLock;
use std::time::Duration;

use aws_lc_rs::hmac;
use base64::Engine;
use base64::prelude::BASE64_URL_SAFE_NO_PAD as BASE64;
use decklog::internal::config::{JwtConfig, NamedFile, SIGNING_METHODS, Setting};
use decklog::internal::state::{Identity, Jwt};

use super::{SEPARATOR, parts};

const KEY: &[u8] = b"a key that only this target uses";

static JWT: LazyLock<Jwt> = LazyLock::new(|| {
    let file = tempfile::NamedTempFile::new().expect("a temporary file is created");
    std::fs::write(&file, KEY).expect("the key is written");
    let private = Some(NamedFile { path: file.path().to_owned(), setting: Setting::flag("auth-token") });
    let method = SIGNING_METHODS.into_iter().find(|method| method.name == "HS256").expect("it is known");
    let config = JwtConfig { method, private, public: None, ttl: Duration::from_hours(1) };
    Jwt::load(config).expect("the key is valid")
});

pub fn seeds() -> Vec<Vec<u8>> {
    let token = JWT.sign(&Identity { user: "größe \"x\"".to_owned(), revision: 7 }).expect("there is a key");
    let parts = token.split('.').take(2).map(|part| BASE64.decode(part).expect("the part is base64"));
    let foreign = [&br#"{"alg":"HS256"}"#[..], br#"{"username":"a","revision":1e3,"nbf":1.5,"aud":[null]}"#];
    vec![parts.collect::<Vec<_>>().join(SEPARATOR), foreign.join(SEPARATOR)]
}

pub fn run(input: &[u8]) -> bool {
    let text = parts(input).into_iter().map(|part| BASE64.encode(part)).collect::<Vec<_>>().join(".");
    let signed_with = |key| {
        let signature = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, key), text.as_bytes());
        format!("{text}.{}", BASE64.encode(signature))
    };
    let identity = JWT.check(&signed_with(KEY));
    for forged in [signed_with(b""), format!("{text}."), String::from_utf8_lossy(input).into_owned()] {
        assert_eq!(JWT.check(&forged), None, "a token without the signature was accepted");
    }
    identity.is_some()
}
