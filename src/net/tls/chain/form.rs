//! Checks that a single certificate is well-formed. x509-parser accepts almost anything, and leaves these checks to its
//! caller.

use std::collections::HashSet;

use x509_parser::asn1_rs::{Oid, Tag};
use x509_parser::oid_registry::{
    OID_PKIX_AUTHORITY_INFO_ACCESS, OID_X509_EXT_AUTHORITY_KEY_IDENTIFIER, OID_X509_EXT_BASIC_CONSTRAINTS,
    OID_X509_EXT_CERTIFICATE_POLICIES, OID_X509_EXT_CRL_DISTRIBUTION_POINTS, OID_X509_EXT_EXTENDED_KEY_USAGE,
    OID_X509_EXT_INHIBIT_ANY_POLICY, OID_X509_EXT_KEY_USAGE, OID_X509_EXT_NAME_CONSTRAINTS,
    OID_X509_EXT_POLICY_CONSTRAINTS, OID_X509_EXT_POLICY_MAPPINGS, OID_X509_EXT_SUBJECT_ALT_NAME,
    OID_X509_EXT_SUBJECT_KEY_IDENTIFIER,
};
use x509_parser::prelude::{
    AttributeTypeAndValue, GeneralName, ParsedExtension, X509Certificate, X509Extension, X509Version,
};

use super::{Defect, constraints};

/// The extensions that etcd supports, and that may be critical.
const KNOWN: [Oid<'static>; 10] = [
    OID_X509_EXT_BASIC_CONSTRAINTS,
    OID_X509_EXT_KEY_USAGE,
    OID_X509_EXT_EXTENDED_KEY_USAGE,
    OID_X509_EXT_SUBJECT_ALT_NAME,
    OID_X509_EXT_NAME_CONSTRAINTS,
    OID_X509_EXT_CRL_DISTRIBUTION_POINTS,
    OID_X509_EXT_CERTIFICATE_POLICIES,
    OID_X509_EXT_POLICY_CONSTRAINTS,
    OID_X509_EXT_POLICY_MAPPINGS,
    OID_X509_EXT_INHIBIT_ANY_POLICY,
];
/// The extensions that etcd supports, and that RFC 5280 forbids to be critical.
const NEVER_CRITICAL: [Oid<'static>; 3] = [
    OID_X509_EXT_SUBJECT_KEY_IDENTIFIER,
    OID_X509_EXT_AUTHORITY_KEY_IDENTIFIER,
    OID_PKIX_AUTHORITY_INFO_ACCESS,
];
/// The OID of `anyPolicy`, 2.5.29.32.0, in DER.
const ANY_POLICY: &[u8] = &[0x55, 0x1d, 0x20, 0];

/// Rejects a certificate that etcd cannot parse. Without this check, an unreadable extension would count as absent, and
/// its restrictions would be ignored.
pub(super) fn check(certificate: &X509Certificate<'_>) -> Result<(), Defect> {
    let require = |holds: bool, reason| if holds { Ok(()) } else { Err(Defect::Malformed(reason)) };
    let extensions = certificate.extensions();
    let fits_version = match certificate.version() {
        X509Version::V1 | X509Version::V2 => extensions.is_empty(),
        version => version == X509Version::V3,
    };
    require(fits_version, "its version does not match its contents")?;
    require(
        certificate.signature == certificate.signature_algorithm,
        "it specifies two different signature algorithms",
    )?;
    let mut attributes =
        certificate.subject().iter_attributes().chain(certificate.issuer().iter_attributes());
    require(attributes.all(is_text), "its subject or issuer has an invalid string")?;
    require(are_distinct(extensions.iter().map(|extension| &extension.oid)), "it has a duplicate extension")?;
    require(extensions.iter().all(is_readable), "one of its extensions is invalid")
}

/// Returns the first critical extension that is unsupported, in whole or in part.
pub(super) fn unknown_critical<'a>(certificate: &'a X509Certificate<'_>) -> Option<&'a X509Extension<'a>> {
    let is_known = |extension: &X509Extension<'_>| match extension.parsed_extension() {
        ParsedExtension::SubjectAlternativeName(names) => {
            names.general_names.iter().any(constraints::applies_to)
        }
        ParsedExtension::NameConstraints(limits) => {
            constraints::all_constraints(limits).all(constraints::applies_to)
        }
        _ => KNOWN.contains(&extension.oid),
    };
    certificate.extensions().iter().find(|extension| extension.critical && !is_known(extension))
}

/// Checks whether certificate policies could invalidate a certification path through this certificate. Decklog has no
/// setting that requires a policy, so only the policy constraints and policy mappings extensions can do so.
pub(super) fn requires_policy_validation(certificate: &X509Certificate<'_>) -> bool {
    certificate.extensions().iter().any(|extension| match extension.parsed_extension() {
        ParsedExtension::PolicyConstraints(limits) => limits.require_explicit_policy.is_some(),
        ParsedExtension::PolicyMappings(list) => list.mappings.iter().any(|mapping| {
            [&mapping.issuer_domain_policy, &mapping.subject_domain_policy]
                .map(Oid::as_bytes)
                .contains(&ANY_POLICY)
        }),
        _ => false,
    })
}

/// Returns the certificate's subject alternative names.
pub(super) fn names<'a>(certificate: &'a X509Certificate<'_>) -> &'a [GeneralName<'a>] {
    let extension = certificate.subject_alternative_name().ok().flatten();
    extension.map(|extension| extension.value.general_names.as_slice()).unwrap_or_default()
}

fn is_readable(extension: &X509Extension<'_>) -> bool {
    let is_never_critical = NEVER_CRITICAL.contains(&extension.oid);
    match extension.parsed_extension() {
        ParsedExtension::ParseError { .. } => !is_never_critical && !KNOWN.contains(&extension.oid),
        ParsedExtension::SubjectAlternativeName(names) => names.general_names.iter().all(is_name),
        ParsedExtension::NameConstraints(limits) => constraints::are_valid(limits),
        ParsedExtension::CertificatePolicies(list) => {
            are_distinct(list.iter().map(|policy| &policy.policy_id))
        }
        _ => !(is_never_critical && extension.critical),
    }
}

fn is_name(name: &GeneralName<'_>) -> bool {
    match name {
        GeneralName::DNSName(text) | GeneralName::RFC822Name(text) => text.is_ascii(),
        GeneralName::URI(uri) => {
            let is_label = |label: &str| !label.is_empty() && !label.contains(' ');
            uri.bytes().all(|byte| byte == b' ' || byte.is_ascii_graphic())
                && constraints::host_of(uri).is_none_or(|host| host.split('.').all(is_label))
        }
        GeneralName::IPAddress(bytes) => matches!(bytes.len(), 4 | 16),
        GeneralName::Invalid(..) => false,
        _ => true,
    }
}

fn is_text(attribute: &AttributeTypeAndValue<'_>) -> bool {
    let bytes = attribute.as_slice();
    match attribute.attr_value().tag() {
        // `*` and `&` are not allowed in a `PrintableString`, but are common in real certificates.
        Tag::PrintableString => {
            bytes.iter().all(|byte| byte.is_ascii_alphanumeric() || b" '()+,-./:=?*&".contains(byte))
        }
        Tag::NumericString => bytes.iter().all(|byte| byte.is_ascii_digit() || *byte == b' '),
        Tag::Ia5String => bytes.is_ascii(),
        Tag::Utf8String => str::from_utf8(bytes).is_ok(),
        Tag::BmpString => bytes.len().is_multiple_of(2),
        tag => tag == Tag::T61String,
    }
}

fn are_distinct<'a>(mut ids: impl Iterator<Item = &'a Oid<'a>>) -> bool {
    let mut seen = HashSet::new();
    ids.all(|id| seen.insert(id.as_bytes()))
}
