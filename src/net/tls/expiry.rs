//! Determines when a certificate stops working: when it expires itself, or when an intermediate or root CA above it
//! does.
//!
//! A CA may have two certificates, such as before and after a renewal, so there can be several paths. The certificate
//! works as long as its best path does. Trusted CAs that are not on any of its paths are ignored.

use std::time::{Duration, SystemTime};

use rustls::pki_types::CertificateDer;
use x509_parser::prelude::X509Certificate;

use super::certificate::parse;
use super::chain::{TrustedCas, is_in_path};
use super::signature;

/// The maximum number of signature checks in one path search. Without a limit, a server could send certificates that
/// form countless paths.
const MAX_SIGNATURES: usize = 100;

/// The earliest expiry in a certificate's chain.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ChainExpiry {
    pub time: SystemTime,
    /// The subject of the CA that expires first, or `None` if the leaf certificate does.
    pub issuer: Option<String>,
}

/// The earliest expiry on a path from one certificate up to its root. A path that reaches a trusted CA is preferred
/// over any that does not.
#[derive(Clone, Copy)]
struct PathExpiry<'a> {
    is_trusted: bool,
    first_to_expire: &'a X509Certificate<'a>,
}

struct Search<'a> {
    /// The candidate issuers, each with whether it is trusted.
    issuers: &'a [(X509Certificate<'a>, bool)],
    signatures: usize,
}

impl ChainExpiry {
    /// Computes the expiry of `chain`, which starts with the leaf certificate. Returns `None` if the leaf cannot be
    /// parsed.
    pub(super) fn of(chain: &[CertificateDer<'_>], trusted: &TrustedCas) -> Option<Self> {
        let (leaf, sent) = chain.split_first()?;
        let leaf = parse(leaf).ok()?;
        let all = sent.iter().map(|der| (&der[..], false)).chain(trusted.all().map(|der| (der, true)));
        let issuers: Vec<_> =
            all.filter_map(|(der, is_trusted)| Some((parse(der).ok()?, is_trusted))).collect();
        let first = Search { issuers: &issuers, signatures: 0 }.best(&[&leaf]).first_to_expire;
        Some(Self {
            time: SystemTime::UNIX_EPOCH + Duration::from_secs(u64::try_from(not_after(first)).unwrap_or(0)),
            issuer: (not_after(first) < not_after(&leaf)).then(|| first.subject().to_string()),
        })
    }
}

impl<'a> Search<'a> {
    /// Finds the best way to extend the certification `path` towards a root, and returns its expiry. A path that
    /// reaches a trusted CA is preferred, and after that the one that expires last.
    fn best(&mut self, path: &[&'a X509Certificate<'a>]) -> PathExpiry<'a> {
        let child = *path.last().expect("a path begins with the leaf");
        let mut above = Vec::new();
        for (issuer, is_trusted) in self.issuers {
            if issuer.subject().as_raw() == child.issuer().as_raw()
                && !is_in_path(path, issuer)
                && self.has_signed(issuer, child)
            {
                let found = self.best(&[path, &[issuer]].concat());
                above.push(PathExpiry { is_trusted: found.is_trusted || *is_trusted, ..found });
            }
        }
        match above.into_iter().max_by_key(|path| (path.is_trusted, not_after(path.first_to_expire))) {
            Some(best) if not_after(best.first_to_expire) < not_after(child) => best,
            best => {
                PathExpiry { is_trusted: best.is_some_and(|best| best.is_trusted), first_to_expire: child }
            }
        }
    }

    fn has_signed(&mut self, issuer: &X509Certificate<'_>, child: &X509Certificate<'_>) -> bool {
        self.signatures += 1;
        let (signed, signature) = (child.tbs_certificate.as_ref(), &child.signature_value.data);
        self.signatures <= MAX_SIGNATURES
            && signature::is_valid(issuer.public_key(), &signature::algorithms_of(child), signed, signature)
    }
}

fn not_after(certificate: &X509Certificate<'_>) -> i64 {
    certificate.validity().not_after.timestamp()
}

#[cfg(test)]
mod tests {
    use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair, date_time_ymd};

    use super::*;

    /// A certificate subject: its Common Name and its key.
    struct Subject(&'static str, KeyPair);

    impl Subject {
        fn new(name: &'static str) -> Self {
            Self(name, KeyPair::generate().expect("a key"))
        }

        fn params(&self, expiry_year: i32) -> CertificateParams {
            let mut params = CertificateParams::default();
            params.distinguished_name.push(DnType::CommonName, self.0);
            (params.is_ca, params.not_after) =
                (IsCa::Ca(BasicConstraints::Unconstrained), date_time_ymd(expiry_year, 1, 1));
            params
        }

        fn signed_by(&self, issuer: &Self, expiry_year: i32) -> CertificateDer<'static> {
            let issuer = Issuer::new(issuer.params(expiry_year), &issuer.1);
            self.params(expiry_year).signed_by(&self.1, &issuer).expect("signed").into()
        }
    }

    /// Returns the year in which the chain expires, and the CA that expires then, if it is not the leaf.
    fn expiry_of(
        chain: &[&CertificateDer<'static>],
        cas: &[&CertificateDer<'static>],
    ) -> (i32, Option<String>) {
        let mut trusted = TrustedCas::default();
        cas.iter().for_each(|ca| trusted.add((*ca).clone()).expect("a certificate"));
        let chain: Vec<_> = chain.iter().map(|der| (*der).clone()).collect();
        let ChainExpiry { time, issuer } = ChainExpiry::of(&chain, &trusted).expect("a certificate");
        let year = (2030..2060).find(|year| SystemTime::from(date_time_ymd(*year, 1, 1)) == time);
        (year.expect("the end of a certificate"), issuer)
    }

    #[test]
    fn expiry_is_earliest_on_best_path() {
        let [root, intermediate, member, namesake] = ["root", "middle", "member", "root"].map(Subject::new);
        let leaf = member.signed_by(&intermediate, 2040);
        let [short_intermediate, long_intermediate] =
            [2035, 2050].map(|year| intermediate.signed_by(&root, year));
        let [old_root, renewed_root] = [2031, 2055].map(|year| root.signed_by(&root, year));
        let other_root = namesake.signed_by(&namesake, 2030);
        let ca = |year, name: &str| (year, Some(format!("CN={name}")));

        assert_eq!(expiry_of(&[&leaf, &long_intermediate], &[&renewed_root]), (2040, None));
        assert_eq!(expiry_of(&[&leaf, &short_intermediate], &[&renewed_root]), ca(2035, "middle"));
        assert_eq!(expiry_of(&[&leaf, &short_intermediate], &[]), ca(2035, "middle"), "the CA is unknown");
        assert_eq!(expiry_of(&[&leaf], &[&short_intermediate, &renewed_root]), ca(2035, "middle"));
        assert_eq!(expiry_of(&[&leaf, &long_intermediate], &[&old_root]), ca(2031, "root"));
        let only_trusted = [&other_root, &old_root, &renewed_root];
        assert_eq!(expiry_of(&[&leaf, &long_intermediate], &only_trusted), (2040, None));
        let only_sent = [&leaf, &long_intermediate, &renewed_root];
        assert_eq!(expiry_of(&only_sent, &[&old_root]), ca(2031, "root"), "the CA file was forgotten");
        assert_eq!(expiry_of(&[&old_root], &[&old_root]), (2031, None), "it has signed itself");
    }
}
