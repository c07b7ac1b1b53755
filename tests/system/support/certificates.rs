//! Certificates for tests, signed by a CA of their own.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationListParams, DnType, ExtendedKeyUsagePurpose,
    IsCa, Issuer, KeyIdMethod, KeyPair, KeyUsagePurpose, RevokedCertParams, SerialNumber,
};

const DAY: Duration = Duration::from_hours(24);

/// A certificate authority, whose certificate is `ca.crt` in its directory.
pub struct Authority {
    directory: PathBuf,
    issuer: Issuer<'static, KeyPair>,
}

/// The contents of a certificate to sign.
pub struct CertificateOptions<'a> {
    pub hosts: &'a [&'a str],
    pub usages: &'a [ExtendedKeyUsagePurpose],
    /// The start of the validity period, in days from now. `to` is its end.
    pub from: i32,
    pub to: i32,
    pub serial: u64,
    /// Marks the certificate as a CA, as `openssl req -x509` does.
    pub is_ca: bool,
}

impl Default for CertificateOptions<'_> {
    fn default() -> Self {
        const BOTH: &[ExtendedKeyUsagePurpose] =
            &[ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        Self { hosts: &["localhost", "127.0.0.1"], usages: BOTH, from: -1, to: 365, serial: 1, is_ca: false }
    }
}

fn in_days(days: i32) -> SystemTime {
    let distance = DAY * days.unsigned_abs();
    if days < 0 { SystemTime::now() - distance } else { SystemTime::now() + distance }
}

impl Authority {
    pub fn new(directory: &Path) -> Self {
        Self::with_params(directory, CertificateParams::default())
    }

    /// A CA that expires after this many days.
    pub fn expiring_in(directory: &Path, days: i32) -> Self {
        let mut params = CertificateParams::default();
        params.not_after = in_days(days).into();
        Self::with_params(directory, params)
    }

    fn with_params(directory: &Path, mut params: CertificateParams) -> Self {
        fs::create_dir_all(directory).expect("a folder");
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        params.distinguished_name.push(DnType::CommonName, directory.display().to_string());
        let key = KeyPair::generate().expect("a key pair");
        let certificate = params.self_signed(&key).expect("the CA can sign itself");
        fs::write(directory.join("ca.crt"), certificate.pem()).expect("the file can be written");
        Self { directory: directory.to_owned(), issuer: Issuer::new(params, key) }
    }

    pub fn file(&self, name: &str) -> String {
        self.directory.join(name).display().to_string()
    }

    /// Writes `NAME.crt` and `NAME.key`; the certificate has the name as its Common Name.
    pub fn sign(&self, name: &str, options: &CertificateOptions<'_>) {
        let hosts: Vec<String> = options.hosts.iter().map(ToString::to_string).collect();
        let mut params = CertificateParams::new(hosts).expect("the host names are valid");
        params.distinguished_name.push(DnType::CommonName, name);
        params.extended_key_usages = options.usages.to_vec();
        (params.not_before, params.not_after) = (in_days(options.from).into(), in_days(options.to).into());
        params.serial_number = Some(SerialNumber::from(options.serial));
        if options.is_ca {
            params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        }
        let key = KeyPair::generate().expect("a key pair");
        let certificate = params.signed_by(&key, &self.issuer).expect("the CA can sign");
        fs::write(self.directory.join(format!("{name}.key")), key.serialize_pem())
            .expect("the file can be written");
        fs::write(self.directory.join(format!("{name}.crt")), certificate.pem())
            .expect("the file can be written");
    }

    /// Writes a revocation list, `crl.der`, in the format that etcd 3.5 and later need.
    pub fn revoke(&self, serials: &[u64]) {
        let revoked = serials.iter().map(|serial| RevokedCertParams {
            serial_number: SerialNumber::from(*serial),
            revocation_time: in_days(-1).into(),
            reason_code: None,
            invalidity_date: None,
        });
        let list = CertificateRevocationListParams {
            this_update: in_days(-1).into(),
            next_update: in_days(1).into(),
            crl_number: SerialNumber::from(1),
            issuing_distribution_point: None,
            revoked_certs: revoked.collect(),
            key_identifier_method: KeyIdMethod::Sha256,
        };
        let list = list.signed_by(&self.issuer).expect("the CA can sign");
        fs::write(self.directory.join("crl.der"), list.der()).expect("the file can be written");
    }
}
