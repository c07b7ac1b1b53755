//! A file with a certificate and its key.

use decklog::internal::config::{NamedFile, Setting};
use decklog::internal::fuzzing::tls::{certificates, key};

pub fn seeds() -> Vec<Vec<u8>> {
    let made = rcgen::generate_simple_self_signed(["localhost".to_owned()]).expect("the certificate is made");
    let text = made.cert.pem() + &made.signing_key.serialize_pem();
    let utf16 = [0xfeff].into_iter().chain(text.encode_utf16()).flat_map(u16::to_le_bytes).collect();
    vec![text.into_bytes(), utf16]
}

pub fn run(input: &[u8]) -> bool {
    let stored = tempfile::NamedTempFile::new().expect("a temporary file is created");
    std::fs::write(&stored, input).expect("the file is written");
    let file = NamedFile { path: stored.path().to_owned(), setting: Setting::flag("cert-file") };
    let (certificates, key) = (certificates(&file), key(&file));
    certificates.is_ok() && key.is_ok()
}
