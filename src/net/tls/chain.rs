//! Verifies certificate chains: finds a path from a certificate to a trusted one, following RFC 5280 as etcd applies
//! it.
//!
//! rustls' own verifier follows the Web PKI rules, so it rejects certificates that are common in private PKIs. It also
//! ignores a trusted certificate's restrictions: its validity period, its key usages, and whether it is a CA.
//! `tests/system/tls/trust.rs` compares this module with etcd.

mod constraints;
mod form;

use rustls::DistinguishedName;
use rustls::pki_types::{CertificateDer, UnixTime};
use x509_parser::prelude::{X509Certificate, X509Version};

use super::certificate::{InvalidCertificate, parse};
use super::signature;

/// The maximum number of signature checks in one path search, as in Go. Without a limit, the remote end could exhaust
/// the CPU with certificates that form countless paths.
const MAX_SIGNATURES: usize = 100;
/// The maximum length of a subject or OID quoted in an error, because the remote end controls those texts.
const MAX_QUOTED_CHARS: usize = 100;

/// The trusted certificates. A trusted certificate counts as an issuer only if it is a CA.
#[derive(Debug, Default)]
pub(super) struct TrustedCas {
    subjects: Vec<DistinguishedName>,
    /// The certificates, in the same order as `subjects`.
    certificates: Vec<CertificateDer<'static>>,
}

/// Whether a certificate is presented by the client or by the server of a connection.
#[derive(Clone, Copy, Debug)]
pub(super) enum Purpose {
    Client,
    Server,
}

/// Why a certificate chain is rejected.
#[derive(Debug, thiserror::Error)]
pub(super) enum Error {
    #[error(transparent)]
    Unreadable(#[from] InvalidCertificate),
    #[error("it is not signed by a trusted CA")]
    UnknownIssuer,
    #[error("its chain needs more than {MAX_SIGNATURES} signature checks: send only the CAs that sign it")]
    TooManySignatures,
    #[error("it {0}")]
    Leaf(Defect),
    #[error("{0:?} in its chain {1}")]
    Issuer(String, Defect),
}

/// Why a single certificate is not valid at its position in a certification path.
#[derive(Debug, thiserror::Error)]
pub(super) enum Defect {
    #[error("has expired: renew it")]
    Expired,
    #[error("is not valid yet: check for clock skew")]
    NotYetValid,
    #[error("lacks {} in its extended key usage: reissue it with that usage", .0.name())]
    Usage(Purpose),
    #[error("is not a CA, so it cannot sign others: use a CA with basicConstraints CA:TRUE")]
    NotCa,
    #[error("lacks keyCertSign in its key usage: reissue it with that usage")]
    NoCertSign,
    #[error("allows at most {0} CAs below it: use a shorter chain")]
    PathLength(u32),
    #[error("has name constraints that do not allow {0}: issue the certificate without that name")]
    Name(String),
    #[error("has a weak or unknown key: use RSA with 2048 to 8192 bits, P-256, P-384, P-521 or Ed25519")]
    Key,
    #[error("is signed with a weak or unknown algorithm, such as SHA-1: sign it again with SHA-256")]
    Algorithm,
    #[error("has the critical extension {0}, which cannot be checked: reissue it without that extension")]
    Critical(String),
    #[error(
        "requires validation of certificate policies, which is not supported: reissue it without that requirement"
    )]
    Policy,
    #[error("is malformed, because {0}: reissue it")]
    Malformed(&'static str),
}

/// The state of one search for a certification path. The search tries every matching issuer, because a CA may have two
/// certificates, such as an expired and a renewed one.
struct Search<'a> {
    trusted: &'a [X509Certificate<'a>],
    sent: &'a [X509Certificate<'a>],
    purpose: Purpose,
    now: i64,
    signatures: usize,
}

impl Purpose {
    fn name(self) -> &'static str {
        match self {
            Self::Client => "clientAuth",
            Self::Server => "serverAuth",
        }
    }
}

impl Error {
    fn for_issuer(issuer: &X509Certificate<'_>, defect: Defect) -> Self {
        Self::Issuer(issuer.subject().to_string().chars().take(MAX_QUOTED_CHARS).collect(), defect)
    }
}

impl TrustedCas {
    pub(super) fn add(&mut self, certificate: CertificateDer<'static>) -> Result<(), InvalidCertificate> {
        self.subjects.push(parse(&certificate)?.subject().as_raw().to_vec().into());
        self.certificates.push(certificate);
        Ok(())
    }

    pub(super) fn subjects(&self) -> &[DistinguishedName] {
        &self.subjects
    }

    pub(super) fn all(&self) -> impl Iterator<Item = &[u8]> {
        self.certificates.iter().map(|der| &der[..])
    }

    /// Checks that `end_entity` is itself trusted, or has a valid path to a trusted certificate through the
    /// intermediates in `others`.
    pub(super) fn verify(
        &self,
        end_entity: &CertificateDer<'_>,
        others: &[CertificateDer<'_>],
        purpose: Purpose,
        now: UnixTime,
    ) -> Result<(), Error> {
        let leaf = parse(end_entity)?;
        form::check(&leaf).map_err(Error::Leaf)?;
        let sent = others.iter().map(|other| parse(other)).collect::<Result<Vec<_>, _>>()?;
        for other in &sent {
            form::check(other).map_err(|defect| Error::for_issuer(other, defect))?;
        }
        let now = i64::try_from(now.as_secs()).unwrap_or(i64::MAX);
        check_usable(&leaf, purpose, now).map_err(Error::Leaf)?;
        if self.certificates.iter().any(|trusted| trusted == end_entity) {
            return Ok(());
        }
        // Parse only the trusted CAs that the chain refers to as issuers, because a system trust store has more than a
        // hundred.
        let issuers: Vec<_> = sent.iter().chain([&leaf]).map(|child| child.issuer().as_raw()).collect();
        let all = self.subjects.iter().zip(&self.certificates);
        let candidates = all.filter(|(subject, _)| issuers.contains(&subject.as_ref()));
        let trusted = candidates.map(|(_, der)| parse(der)).collect::<Result<Vec<_>, _>>()?;
        Search { trusted: &trusted, sent: &sent, purpose, now, signatures: 0 }.extend(&[&leaf])
    }
}

impl<'a> Search<'a> {
    /// Extends `path`, which starts with the leaf, up to a trusted CA. If no issuer works, returns the first error
    /// other than `UnknownIssuer`, if there was one.
    fn extend(&mut self, path: &[&'a X509Certificate<'a>]) -> Result<(), Error> {
        let child = *path.last().expect("a path begins with the leaf");
        let child_error =
            |defect| if path.len() == 1 { Error::Leaf(defect) } else { Error::for_issuer(child, defect) };
        let algorithms = signature::algorithms_of(child);
        if algorithms.is_empty() {
            return Err(child_error(Defect::Algorithm));
        }
        if form::requires_policy_validation(child) {
            return Err(child_error(Defect::Policy));
        }
        let (signed, signature) = (child.tbs_certificate.as_ref(), &child.signature_value.data);
        let mut refusal = Error::UnknownIssuer;
        let trusted = self.trusted.iter().map(|issuer| (issuer, true));
        for (issuer, is_trusted) in trusted.chain(self.sent.iter().map(|issuer| (issuer, false))) {
            if issuer.subject().as_raw() != child.issuer().as_raw() || is_in_path(path, issuer) {
                continue;
            }
            self.signatures += 1;
            if self.signatures > MAX_SIGNATURES {
                return Err(Error::TooManySignatures);
            }
            let key = issuer.public_key();
            // A weak or unknown key cannot verify the signature. Continue with that issuer anyway, so that
            // `check_usable` rejects it and reports the key as the cause.
            if signature::is_usable(key) && !signature::is_valid(key, &algorithms, signed, signature) {
                continue;
            }
            let found =
                if is_trusted { self.check_root(path, issuer) } else { self.extend_through(path, issuer) };
            match found {
                Ok(()) => return Ok(()),
                Err(error) if matches!(refusal, Error::UnknownIssuer) => refusal = error,
                Err(_later) => {}
            }
        }
        Err(refusal)
    }

    /// Extends `path` through an intermediate CA that the remote end has sent.
    fn extend_through(
        &mut self,
        path: &[&'a X509Certificate<'a>],
        ca: &'a X509Certificate<'a>,
    ) -> Result<(), Error> {
        let checked = if ca.is_ca() { self.check_issuer(path, ca) } else { Err(Defect::NotCa) };
        checked.map_err(|defect| Error::for_issuer(ca, defect))?;
        self.extend(&[path, &[ca]].concat())?;
        // Name constraints are checked only after the path has reached a trusted CA, so that untrusted clients cannot
        // trigger the expensive comparisons.
        constraints::check(ca, path).map_err(|defect| Error::for_issuer(ca, defect))
    }

    /// Checks that the trusted certificate `root` may complete `path`. Certificates before X.509 version 3 cannot be
    /// marked as a CA, so they are accepted without that mark.
    fn check_root(&self, path: &[&X509Certificate<'_>], root: &X509Certificate<'_>) -> Result<(), Error> {
        let check = || {
            form::check(root)?;
            if !root.is_ca() && root.version() == X509Version::V3 {
                return Err(Defect::NotCa);
            }
            self.check_issuer(path, root)?;
            constraints::check(root, path)
        };
        check().map_err(|defect| Error::for_issuer(root, defect))
    }

    fn check_issuer(&self, path: &[&X509Certificate<'_>], ca: &X509Certificate<'_>) -> Result<(), Defect> {
        check_usable(ca, self.purpose, self.now)?;
        if ca.key_usage().ok().flatten().is_some_and(|usage| !usage.value.key_cert_sign()) {
            return Err(Defect::NoCertSign);
        }
        let cas_below = path.len() - 1;
        match ca.basic_constraints().ok().flatten().and_then(|basic| basic.value.path_len_constraint) {
            Some(max) if cas_below > max as usize => Err(Defect::PathLength(max)),
            _ => Ok(()),
        }
    }
}

/// Checks the conditions that apply to every certificate in a path: its key, critical extensions, validity period and
/// extended key usage. The certificate must have passed `form::check`, so that its extensions are readable.
fn check_usable(certificate: &X509Certificate<'_>, purpose: Purpose, now: i64) -> Result<(), Defect> {
    if !signature::is_usable(certificate.public_key()) {
        return Err(Defect::Key);
    }
    if let Some(extension) = form::unknown_critical(certificate) {
        return Err(Defect::Critical(extension.oid.to_string().chars().take(MAX_QUOTED_CHARS).collect()));
    }
    if now < certificate.validity().not_before.timestamp() {
        return Err(Defect::NotYetValid);
    }
    if now > certificate.validity().not_after.timestamp() {
        return Err(Defect::Expired);
    }
    // As in Go, the extended key usage of a CA limits all certificates below it.
    let Some(usages) = certificate.extended_key_usage().ok().flatten() else { return Ok(()) };
    let is_listed = match purpose {
        Purpose::Client => usages.value.client_auth,
        Purpose::Server => usages.value.server_auth,
    };
    if is_listed || usages.value.any { Ok(()) } else { Err(Defect::Usage(purpose)) }
}

/// Checks whether `path` already contains this certificate, or one with the same subject, key and alternative names.
pub(super) fn is_in_path(path: &[&X509Certificate<'_>], certificate: &X509Certificate<'_>) -> bool {
    path.iter().any(|known| {
        known.subject().as_raw() == certificate.subject().as_raw()
            && known.public_key().raw == certificate.public_key().raw
            && form::names(known) == form::names(certificate)
    })
}
