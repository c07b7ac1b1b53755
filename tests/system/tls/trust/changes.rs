//! The ways in which one certificate of a chain differs from an ordinary one.

use super::chains::Link;
use super::issue::{Digest, INTEGER, KeyType, SEQUENCE, TRUE, der, oid};

pub type Change = (&'static str, fn(&mut Link));

pub const BASIC_CONSTRAINTS: &str = "2.5.29.19";
pub const ALT_NAMES: &str = "2.5.29.17";
const KEY_USAGE: &str = "2.5.29.15";
const USAGES: &str = "2.5.29.37";
const CONSTRAINTS: &str = "2.5.29.30";
const POLICIES: &str = "2.5.29.32";
const PRIVATE: &str = "1.2.3.4";
const SERVER: &str = "1.3.6.1.5.5.7.3.1";
const CLIENT: &str = "1.3.6.1.5.5.7.3.2";

// The ASN.1 tags of the `GeneralName` variants.
const MAIL: u8 = 0x81;
const DNS: u8 = 0x82;
const DIRECTORY: u8 = 0xa4;
const URI: u8 = 0x86;
const IP: u8 = 0x87;
pub const LOOPBACK: &[u8] = &[IP, 4, 127, 0, 0, 1];

const PERMITTED: u8 = 0xa0;
const EXCLUDED: u8 = 0xa1;

pub const GENERAL: &[Change] = &[
    ("version 1", |link| link.contents.version = 1),
    ("version 2", |link| link.contents.version = 2),
    ("serial 0", |link| link.contents.serial = 0),
    ("negative serial", |link| link.contents.serial = 0x80),
    ("T61String", |link| link.contents.name.0 = 20),
    ("no basic constraints", |link| link.contents.extensions.retain(|(id, ..)| *id != BASIC_CONSTRAINTS)),
    ("CA:FALSE", |link| link.set(BASIC_CONSTRAINTS, true, &[])),
    ("CA:TRUE", |link| link.set(BASIC_CONSTRAINTS, true, &[TRUE])),
    ("pathlen:0", |link| link.set(BASIC_CONSTRAINTS, true, &[TRUE, &[INTEGER, 1, 0]])),
    ("pathlen:1", |link| link.set(BASIC_CONSTRAINTS, true, &[TRUE, &[INTEGER, 1, 1]])),
    ("keyCertSign", |link| link.set_raw(KEY_USAGE, true, vec![3, 2, 2, 0x04])),
    ("digitalSignature", |link| link.set_raw(KEY_USAGE, true, vec![3, 2, 7, 0x80])),
    ("serverAuth", |link| link.set(USAGES, false, &[&oid(SERVER)])),
    ("clientAuth", |link| link.set(USAGES, false, &[&oid(CLIENT)])),
    ("both usages", |link| link.set(USAGES, true, &[&oid(SERVER), &oid(CLIENT)])),
    ("any usage", |link| link.set(USAGES, false, &[&oid("2.5.29.37.0")])),
    ("private usage", |link| link.set(USAGES, false, &[&oid(PRIVATE)])),
    ("expired", |link| link.contents.years = (20, 21)),
    ("not valid yet", |link| link.contents.years = (48, 49)),
    ("private extension", |link| link.set(PRIVATE, false, &[])),
    ("critical private extension", |link| link.set(PRIVATE, true, &[])),
    ("critical issuer names", |link| link.set("2.5.29.18", true, &[LOOPBACK])),
    ("critical names", |link| link.set(ALT_NAMES, true, &[LOOPBACK])),
    ("critical unknown names", |link| link.set(ALT_NAMES, true, &[&der(DIRECTORY, &[&[SEQUENCE, 0]])])),
    ("other address", |link| link.set(ALT_NAMES, false, &[&[IP, 4, 192, 0, 2, 1]])),
    ("critical policies", |link| link.set(POLICIES, true, &[&policy()])),
    ("requireExplicitPolicy", |link| link.set("2.5.29.36", true, &[&[0x80, 1, 0]])),
    ("requireExplicitPolicy later", |link| link.set("2.5.29.36", true, &[&[0x80, 1, 9]])),
    ("inhibitAnyPolicy", |link| link.set_raw("2.5.29.54", true, vec![INTEGER, 1, 0])),
    ("anyPolicy mapped", |link| {
        link.set("2.5.29.33", true, &[&der(SEQUENCE, &[&oid("2.5.29.32.0"), &oid(PRIVATE)])]);
    }),
    ("P-224", |link| link.key_type = KeyType::P224),
    ("P-384", |link| link.key_type = KeyType::P384),
    ("P-521", |link| link.key_type = KeyType::P521),
    ("Ed25519", |link| link.key_type = KeyType::Ed25519),
    ("RSA 1024", |link| link.key_type = KeyType::Rsa1024),
    ("RSA 2048", |link| link.key_type = KeyType::Rsa2048),
    ("SHA-1", |link| link.contents.digest = Digest::Sha1),
    ("SHA-512", |link| link.contents.digest = Digest::Sha512),
    ("PSS", |link| link.contents.digest = Digest::Pss),
    ("signs with another key", |link| link.signs_with_other_key = true),
    ("trusted", |link| link.is_trusted = true),
    ("not trusted", |link| link.is_trusted = false),
    ("sent", |link| link.is_sent = true),
    ("not sent", |link| link.is_sent = false),
    ("after an expired copy", |link| link.copies.push((20, 21))),
    ("after valid copies", |link| link.copies.extend([(21, 49), (22, 49), (23, 49)])),
];

/// Changes that make a certificate malformed. etcd does not start with such a certificate in its CA file.
pub const MALFORMED: &[Change] = &[
    ("version 4", |link| link.contents.version = 4),
    ("underscore in PrintableString", |link| link.contents.name = (19, "a_b")),
    ("extension twice", |link| link.contents.extensions.extend(vec![(PRIVATE, false, vec![5, 0]); 2])),
    ("unreadable usages", |link| link.set_raw(USAGES, false, vec![5, 0])),
    ("unreadable basic constraints", |link| link.set_raw(BASIC_CONSTRAINTS, false, vec![5, 0])),
    ("empty constraints", |link| link.set(CONSTRAINTS, false, &[])),
    ("mask with a hole", |link| constrain(link, EXCLUDED, IP, &[10, 0, 0, 0, 255, 0, 255, 0])),
    ("constraint with an empty label", |link| constrain(link, EXCLUDED, DNS, b"a..example")),
    ("critical key identifier", |link| link.set_raw("2.5.29.14", true, vec![4, 1, 1])),
    ("policy twice", |link| link.set(POLICIES, false, &[&policy(), &policy()])),
    ("short address", |link| name(link, IP, &[10, 0, 0])),
    ("host that is not ASCII", |link| name(link, DNS, "ä.example".as_bytes())),
    ("URI with an empty label", |link| name(link, URI, b"spiffe://a..example/a")),
];

/// Name constraints, for a CA.
pub const CONSTRAINT_CHANGES: &[Change] = &[
    ("permits a domain", |link| constrain(link, PERMITTED, DNS, b"a.example")),
    ("permits subdomains", |link| constrain(link, PERMITTED, DNS, b".a.example")),
    ("excludes a host", |link| constrain(link, EXCLUDED, DNS, b"x.a.example")),
    ("excludes all hosts", |link| constrain(link, EXCLUDED, DNS, b"")),
    ("permits loopback", |link| constrain(link, PERMITTED, IP, &[127, 0, 0, 0, 255, 0, 0, 0])),
    ("excludes a network", |link| constrain(link, EXCLUDED, IP, &[10, 0, 0, 0, 255, 240, 0, 0])),
    ("permits URIs", |link| constrain(link, PERMITTED, URI, b"a.example")),
    ("excludes URIs", |link| constrain(link, EXCLUDED, URI, b"a.example")),
    ("permits mail", |link| constrain(link, PERMITTED, MAIL, b"a.example")),
    ("excludes a mailbox", |link| constrain(link, EXCLUDED, MAIL, b"user@a.example")),
    ("permits a directory", |link| constrain(link, PERMITTED, DIRECTORY, &link.contents.subject("other"))),
];

/// Additional alternative names, for a certificate below a CA with name constraints.
pub const NAME_CHANGES: &[Change] = &[
    ("a.example", |link| name(link, DNS, b"a.example")),
    ("X.A.example", |link| name(link, DNS, b"X.A.example")),
    ("*.a.example", |link| name(link, DNS, b"*.a.example")),
    ("xa.example", |link| name(link, DNS, b"xa.example")),
    ("x.a.example.", |link| name(link, DNS, b"x.a.example.")),
    ("10.15.0.1", |link| name(link, IP, &[10, 15, 0, 1])),
    ("10.16.0.1", |link| name(link, IP, &[10, 16, 0, 1])),
    ("7f00::", |link| name(link, IP, &(0x7f_u128 << 120).to_be_bytes())),
    ("spiffe://a.example/a", |link| name(link, URI, b"spiffe://a.example/a")),
    ("https://x.a.example:1", |link| name(link, URI, b"https://x.a.example:1")),
    ("https://a.example@b.example", |link| name(link, URI, b"https://a.example@b.example")),
    ("https://10.0.0.1", |link| name(link, URI, b"https://10.0.0.1")),
    ("urn:x://a.example", |link| name(link, URI, b"urn:x://a.example")),
    ("user@A.example", |link| name(link, MAIL, b"user@A.example")),
    ("user@x.a.example", |link| name(link, MAIL, b"user@x.a.example")),
    ("user@b.example", |link| name(link, MAIL, b"user@b.example")),
];

fn constrain(link: &mut Link, list: u8, kind: u8, subtree: &[u8]) {
    link.set(CONSTRAINTS, true, &[&der(list, &[&der(SEQUENCE, &[&der(kind, &[subtree])])])]);
}

fn name(link: &mut Link, kind: u8, name: &[u8]) {
    link.set(ALT_NAMES, false, &[LOOPBACK, &der(kind, &[name])]);
}

fn policy() -> Vec<u8> {
    der(SEQUENCE, &[&oid(PRIVATE)])
}
