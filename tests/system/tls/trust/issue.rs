//! Encodes certificates byte by byte, because rcgen only creates well-formed X.509 version 3 certificates.

use std::io::Write;
use std::process::{Command, Stdio};
use std::sync::{Arc, OnceLock};

use aws_lc_rs::rand::SystemRandom;
use aws_lc_rs::signature::{ECDSA_P256_SHA256_ASN1_SIGNING, EcdsaKeyPair, KeyPair};
use rustls::pki_types::{CertificateDer, alg_id};
use rustls::sign::{Signer, SigningKey, public_key_to_spki};
use rustls::{SignatureAlgorithm, SignatureScheme};
use tempfile::NamedTempFile;
use x509_parser::asn1_rs::Oid;

pub const SEQUENCE: u8 = 0x30;
pub const INTEGER: u8 = 2;
pub const UTF8: u8 = 12;
pub const TRUE: &[u8] = &[1, 1, 0xff];

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum KeyType {
    P224,
    P256,
    P384,
    P521,
    Ed25519,
    Rsa1024,
    Rsa2048,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Digest {
    Sha1,
    Sha256,
    Sha512,
    /// SHA-256, with the padding PSS if the key is RSA.
    Pss,
}

#[derive(Clone, Debug)]
pub enum Key {
    /// Most keys are on P-256, and sign within this process.
    InProcess(Arc<EcdsaKeyPair>),
    /// AWS-LC does not sign with weak keys, so openssl does. All certificates of one type share the key.
    File(KeyType, &'static (Vec<u8>, Vec<u8>)),
}

/// The contents of a certificate, without names and keys.
#[derive(Clone)]
pub struct Contents {
    pub version: u8,
    pub serial: u8,
    /// The ASN.1 string type of the Common Name, and the name's prefix.
    pub name: (u8, &'static str),
    pub years: (u8, u8),
    /// Each extension's OID, critical flag and value.
    pub extensions: Vec<(&'static str, bool, Vec<u8>)>,
    /// The digest used for the issuer's signature on this certificate.
    pub digest: Digest,
}

impl Key {
    pub fn new(key_type: KeyType) -> Self {
        static CACHE: [OnceLock<(Vec<u8>, Vec<u8>)>; 7] = [const { OnceLock::new() }; 7];
        let options = match key_type {
            KeyType::P256 => {
                let pair = EcdsaKeyPair::generate(&ECDSA_P256_SHA256_ASN1_SIGNING).expect("a key");
                return Self::InProcess(Arc::new(pair));
            }
            KeyType::P224 => "EC -pkeyopt ec_paramgen_curve:P-224",
            KeyType::P384 => "EC -pkeyopt ec_paramgen_curve:P-384",
            KeyType::P521 => "EC -pkeyopt ec_paramgen_curve:P-521",
            KeyType::Ed25519 => "ED25519",
            KeyType::Rsa1024 => "RSA -pkeyopt rsa_keygen_bits:1024",
            KeyType::Rsa2048 => "RSA -pkeyopt rsa_keygen_bits:2048",
        };
        let make = || {
            let private = openssl(&format!("genpkey -outform DER -algorithm {options}"), &[]);
            let public = openssl("pkey -inform DER -pubout -outform DER", &private);
            (private, public)
        };
        Self::File(key_type, CACHE[key_type as usize].get_or_init(make))
    }

    fn key_type(&self) -> KeyType {
        match self {
            Self::InProcess(_) => KeyType::P256,
            Self::File(key_type, _) => *key_type,
        }
    }

    fn public(&self) -> Vec<u8> {
        match self {
            Self::InProcess(pair) => public_key_to_spki(&alg_id::ECDSA_P256, pair.public_key()).to_vec(),
            Self::File(_, (_, public)) => public.clone(),
        }
    }

    fn signature(&self, message: &[u8], digest: &str) -> Vec<u8> {
        let private = match self {
            Self::InProcess(pair) if digest == "sha256" => {
                return pair.sign(&SystemRandom::new(), message).expect("a signature").as_ref().to_vec();
            }
            Self::InProcess(pair) => pair.to_pkcs8v1().expect("a key").as_ref().to_vec(),
            Self::File(_, (private, _)) => private.clone(),
        };
        let files = [&private[..], message].map(|bytes| {
            let mut file = NamedTempFile::new().expect("a file");
            file.write_all(bytes).expect("written");
            file
        });
        let [key, message] = files.each_ref().map(|file| file.path().display());
        let digest = if digest.is_empty() { String::new() } else { format!("-digest {digest}") };
        openssl(&format!("pkeyutl -sign -rawin -keyform DER -inkey {key} -in {message} {digest}"), &[])
    }

    /// The identifier of a signature algorithm, and the options of openssl for it.
    fn method(&self, digest: Digest) -> (Vec<u8>, &'static str) {
        let is_rsa = matches!(self.key_type(), KeyType::Rsa1024 | KeyType::Rsa2048);
        match digest {
            _ if self.key_type() == KeyType::Ed25519 => (alg_id::ED25519.to_vec(), ""),
            Digest::Sha1 if is_rsa => ([oid("1.2.840.113549.1.1.5"), vec![5, 0]].concat(), "sha1"),
            Digest::Sha256 if is_rsa => (alg_id::RSA_PKCS1_SHA256.to_vec(), "sha256"),
            Digest::Sha512 if is_rsa => (alg_id::RSA_PKCS1_SHA512.to_vec(), "sha512"),
            Digest::Pss if is_rsa => (
                alg_id::RSA_PSS_SHA256.to_vec(),
                "sha256 -pkeyopt rsa_padding_mode:pss -pkeyopt rsa_pss_saltlen:digest",
            ),
            Digest::Sha1 => (oid("1.2.840.10045.4.1"), "sha1"),
            Digest::Sha256 | Digest::Pss => (alg_id::ECDSA_SHA256.to_vec(), "sha256"),
            Digest::Sha512 => (alg_id::ECDSA_SHA512.to_vec(), "sha512"),
        }
    }
}

impl SigningKey for Key {
    fn choose_scheme(&self, _offered: &[SignatureScheme]) -> Option<Box<dyn Signer>> {
        Some(Box::new(self.clone()))
    }

    fn algorithm(&self) -> SignatureAlgorithm {
        match self.key_type() {
            KeyType::Rsa1024 | KeyType::Rsa2048 => SignatureAlgorithm::RSA,
            KeyType::Ed25519 => SignatureAlgorithm::ED25519,
            _ => SignatureAlgorithm::ECDSA,
        }
    }
}

impl Signer for Key {
    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, rustls::Error> {
        let digest = match self.key_type() {
            KeyType::P384 => "sha384",
            KeyType::P521 => "sha512",
            _ => self.method(Digest::Pss).1,
        };
        Ok(self.signature(message, digest))
    }

    fn scheme(&self) -> SignatureScheme {
        match self.key_type() {
            KeyType::P224 | KeyType::P256 => SignatureScheme::ECDSA_NISTP256_SHA256,
            KeyType::P384 => SignatureScheme::ECDSA_NISTP384_SHA384,
            KeyType::P521 => SignatureScheme::ECDSA_NISTP521_SHA512,
            KeyType::Ed25519 => SignatureScheme::ED25519,
            KeyType::Rsa1024 | KeyType::Rsa2048 => SignatureScheme::RSA_PSS_SHA256,
        }
    }
}

impl Contents {
    /// Returns the DER-encoded subject name, with `label` appended to make it unique.
    pub fn subject(&self, label: &str) -> Vec<u8> {
        let text = der(self.name.0, &[self.name.1.as_bytes(), label.as_bytes()]);
        der(SEQUENCE, &[&der(0x31, &[&der(SEQUENCE, &[&oid("2.5.4.3"), &text])])])
    }

    /// Encodes and signs the certificate. `subject` and `issuer` are each a DER-encoded name and a key.
    pub fn issue(&self, subject: (&[u8], &Key), issuer: (&[u8], &Key)) -> CertificateDer<'static> {
        let (algorithm, digest) = issuer.1.method(self.digest);
        let algorithm = der(SEQUENCE, &[&algorithm]);
        let date = |year: u8| der(0x17, &[format!("{year:02}0101000000Z").as_bytes()]);
        let extensions = self.extensions.iter().flat_map(|(id, is_critical, value)| {
            der(SEQUENCE, &[&oid(id), if *is_critical { TRUE } else { &[] }, &der(4, &[value])])
        });
        let extensions = der(0xa3, &[&der(SEQUENCE, &[&extensions.collect::<Vec<_>>()])]);
        let version = der(0xa0, &[&[INTEGER, 1, self.version - 1]]);
        let parts: [&[u8]; 8] = [
            if self.version > 1 { &version } else { &[] },
            &[INTEGER, 1, self.serial],
            &algorithm,
            issuer.0,
            &der(SEQUENCE, &[&date(self.years.0), &date(self.years.1)]),
            subject.0,
            &subject.1.public(),
            if self.version > 2 && !self.extensions.is_empty() { &extensions } else { &[] },
        ];
        let signed = der(SEQUENCE, &parts);
        der(SEQUENCE, &[&signed, &algorithm, &der(3, &[&[0], &issuer.1.signature(&signed, digest)])]).into()
    }
}

/// Encodes `parts` as one DER value with the given tag. The contents must be smaller than 64 KiB.
pub fn der(tag: u8, parts: &[&[u8]]) -> Vec<u8> {
    let contents = parts.concat();
    let header = match u16::try_from(contents.len()).expect("a short value").to_be_bytes() {
        [0, low @ ..0x80] => vec![tag, low],
        [0, low] => vec![tag, 0x81, low],
        [high, low] => vec![tag, 0x82, high, low],
    };
    [header, contents].concat()
}

pub fn oid(dotted: &str) -> Vec<u8> {
    der(6, &[dotted.parse::<Oid<'_>>().expect("an identifier").as_bytes()])
}

fn openssl(args: &str, input: &[u8]) -> Vec<u8> {
    let mut command = Command::new("openssl");
    command.args(args.split_whitespace()).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().expect("openssl is installed");
    child.stdin.take().expect("a pipe").write_all(input).expect("written");
    let output = child.wait_with_output().expect("openssl ends");
    assert!(output.status.success(), "openssl {args}: {}", String::from_utf8_lossy(&output.stderr));
    output.stdout
}
