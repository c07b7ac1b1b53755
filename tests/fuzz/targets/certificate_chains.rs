//! Chains of certificates. The parts of the input are their signed contents, from the leaf to the trusted CA. The target
//! signs each with the one key that they all name.

use std::sync::LazyLock;

use aws_lc_rs::signature::Ed25519KeyPair;
use decklog::internal::fuzzing::tls::accepts;
use rcgen::{
    BasicConstraints, CertificateParams, CidrSubnet, DnType, ExtendedKeyUsagePurpose, GeneralSubtree, IsCa,
    Issuer, KeyPair, KeyUsagePurpose, NameConstraints, SanType,
};

use super::{SEPARATOR, parts};

const ED25519: &[u8] = &[0x30, 5, 6, 3, 0x2b, 0x65, 0x70];
/// The algorithm, and the beginning of the bit string with the signature.
const BEFORE_SIGNATURE: [&[u8]; 2] = [ED25519, &[3, 65, 0]];
const SIGNATURE_BYTES: usize = 64;
/// The tag of a sequence, and a length of two bytes.
const HEADER_BYTES: usize = 4;

static KEY: LazyLock<Ed25519KeyPair> =
    LazyLock::new(|| Ed25519KeyPair::from_seed_unchecked(&[7; 32]).expect("the seed has 32 bytes"));

fn named(name: &str) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, name);
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
    params
}

fn ca(name: &str) -> CertificateParams {
    let mut params = named(name);
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(1));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
    let domain = || "example.org".to_owned();
    params.name_constraints = Some(NameConstraints {
        permitted_subtrees: vec![GeneralSubtree::DnsName(domain()), GeneralSubtree::Rfc822Name(domain())],
        excluded_subtrees: vec![GeneralSubtree::IpAddress(CidrSubnet::from_v4_prefix([10, 0, 0, 0], 8))],
    });
    params
}

pub fn seeds() -> Vec<Vec<u8>> {
    let key =
        KeyPair::try_from(KEY.to_pkcs8().expect("the key is encoded").as_ref()).expect("the key is valid");
    let (text, mut leaf) = (|text: &str| text.try_into().expect("the name is ASCII"), named("leaf"));
    leaf.subject_alt_names = vec![
        SanType::DnsName(text("*.a.example.org")),
        SanType::Rfc822Name(text("a@example.org")),
        SanType::URI(text("spiffe://example.org:1/a")),
        SanType::IpAddress([127, 0, 0, 1].into()),
    ];
    let content = |(params, issuer): (CertificateParams, &str)| {
        let signed = params.signed_by(&key, &Issuer::new(ca(issuer), &key)).expect("the certificate is made");
        let end = signed.der().len() - SIGNATURE_BYTES - BEFORE_SIGNATURE.concat().len();
        signed.der()[HEADER_BYTES..end].to_vec()
    };
    vec![[(leaf, "middle"), (ca("middle"), "root"), (ca("root"), "root")].map(content).join(SEPARATOR)]
}

pub fn run(input: &[u8]) -> bool {
    let signed = |content: &[u8]| {
        let body = [content, &BEFORE_SIGNATURE.concat(), KEY.sign(content).as_ref()].concat();
        [&[0x30, 0x82], &(body.len() as u16).to_be_bytes()[..], &body].concat().into()
    };
    let mut chain: Vec<_> = parts(input).into_iter().map(signed).collect();
    chain.pop().is_some_and(|root| accepts(root, &chain))
}
