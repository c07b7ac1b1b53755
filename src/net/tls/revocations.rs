//! The certificates that `--client-crl-file` or `--peer-crl-file` revokes. The file may hold several certificate
//! revocation lists (CRLs) in DER, PEM or PKCS #7, with comments and certificates between them.

use std::collections::BTreeSet;
use std::sync::Arc;

use arc_swap::ArcSwap;
use rustls::CertificateError;
use rustls::pki_types::CertificateDer;
use x509_parser::asn1_rs::{FromDer, Header};
use x509_parser::{parse_x509_certificate, parse_x509_crl};

use super::certificate::{Certificate, without_leading_zeros};
use super::files::{self, BEGIN, Error, SEQUENCE, Section};
use crate::config::NamedFile;

const END: &str = "-----END ";
/// The object identifier of PKCS #7 signed data, in DER.
const SIGNED_DATA: &[u8] = b"\x06\x09\x2a\x86\x48\x86\xf7\x0d\x01\x07\x02";
const NO_BEGIN: &str = "base64 data has no BEGIN line; copy the file again, or convert the list to PEM";
const INCOMPLETE: &str = "a revocation list is truncated or malformed; copy the file again";

/// The serial numbers in one list, or why the list cannot be read.
type List = Result<Vec<Vec<u8>>, &'static str>;

/// The revoked serial numbers. As in etcd, they apply regardless of the issuing CA.
#[derive(Debug, Default)]
pub struct Revocations(ArcSwap<BTreeSet<Vec<u8>>>);

impl Revocations {
    /// # Errors
    /// If a certificate of the chain is revoked, or cannot be parsed.
    pub fn check<'a>(
        &self,
        chain: impl Iterator<Item = &'a CertificateDer<'a>>,
    ) -> Result<(), rustls::Error> {
        let serials = self.0.load();
        if serials.is_empty() {
            return Ok(());
        }
        for certificate in chain {
            if serials.contains(&Certificate::read(certificate)?.serial) {
                return Err(CertificateError::Revoked.into());
            }
        }
        Ok(())
    }

    /// Adds the serial numbers of the intact lists in a file. It never removes one, because a file that has lost a list
    /// or has been replaced by an older copy looks intact, and would admit revoked clients again.
    ///
    /// # Errors
    /// If the file cannot be read, has no list, or has a damaged one.
    pub fn add(&self, file: &NamedFile) -> Result<(), Error> {
        let lists = read(file)?;
        let defect = lists.iter().find_map(|list| list.as_ref().err().copied());
        let listed: BTreeSet<_> = lists.into_iter().flatten().flatten().collect();
        let revoked = &listed | &**self.0.load();
        let unlisted = revoked.len() - listed.len();
        self.0.store(Arc::new(revoked));
        if let Some(defect) = defect {
            return Err(files::damaged(file, defect));
        }
        if unlisted > 0 {
            tracing::info!(%file, unlisted, "certificates that are no longer listed stay revoked until a restart");
        }
        Ok(())
    }
}

fn read(file: &NamedFile) -> Result<Vec<List>, Error> {
    let bytes = files::read(file)?;
    let text = files::pem_text(&bytes);
    let mut lists = der_lists(&bytes);
    let sections = files::sections(&text, |_label| true);
    let (comments, blocks): (Vec<_>, Vec<_>) = sections.into_iter().partition(is_commented_out);
    lists.extend(blocks.iter().flat_map(pem_lists));
    if has_data_outside_blocks(&text) {
        lists.push(Err(NO_BEGIN));
    }
    match (lists.is_empty(), comments.is_empty()) {
        (true, true) => Err(files::missing(file, &text, "revocation list")),
        (true, false) => Err(files::damaged(file, "its revocation lists are all commented out")),
        (false, _) => Ok(lists),
    }
}

/// Checks whether text precedes both `BEGIN` and the data. In base64, every list starts with `M`. A backslash belongs to
/// the escaped line break of a JSON string, which is not a comment.
fn is_commented_out(block: &Section) -> bool {
    let data = block.rest.split_once("-----").map_or("", |(_label, data)| data);
    let prefix = block.prefix.trim();
    // `cat` puts a block on the `END` line of the previous one if that has no final newline.
    !prefix.is_empty() && !prefix.starts_with(END) && !data.trim_start().starts_with(['M', '\\'])
}

/// Checks for the first or last line of a list that has no `BEGIN` line, such as the output of `cfssl gencrl`.
fn has_data_outside_blocks(text: &str) -> bool {
    let mut parts = text.split(BEGIN);
    let outside = parts.next().into_iter().chain(parts.filter_map(|block| Some(block.split_once(END)?.1)));
    let is_first_line = |line: &str| line.starts_with("MI") && line.len() >= 64 && !line.contains(' ');
    outside.flat_map(str::lines).map(str::trim).any(|line| is_first_line(line) || line.starts_with(END))
}

fn pem_lists(block: &Section) -> Vec<List> {
    let block = match files::parse(block.rest) {
        Ok(block) => block,
        Err(defect) => return vec![Err(defect)],
    };
    let lists = der_lists(block.contents());
    if lists.is_empty() && block.tag().ends_with("CRL") { vec![Err(INCOMPLETE)] } else { lists }
}

/// Returns the lists in DER that occur anywhere in `rest`.
///
/// The search skips the signed part of each list and certificate, whose times and names can resemble the start of a list.
/// It does not skip the signature, because the length of a truncated signature covers the start of the next list.
fn der_lists(mut rest: &[u8]) -> Vec<List> {
    let mut lists = Vec::new();
    while let Some(start) = rest.iter().position(|byte| *byte == SEQUENCE) {
        let der = &rest[start..];
        let signed_bytes = if let Ok((_, list)) = parse_x509_crl(der) {
            let serials = list.iter_revoked_certificates().map(|it| without_leading_zeros(it.raw_serial()));
            lists.push(Ok(serials.collect()));
            list.tbs_cert_list.as_ref().len()
        } else if let Ok((_, certificate)) = parse_x509_certificate(der) {
            certificate.tbs_certificate.as_ref().len()
        } else {
            lists.extend((starts_like_list(der) || is_truncated_bundle(der)).then_some(Err(INCOMPLETE)));
            rest = &der[1..];
            continue;
        };
        rest = &enter_sequence(der).unwrap_or(der)[signed_bytes..];
    }
    lists
}

/// Checks for the first fields of a `CertificateList` (RFC 5280, section 5.1): two nested sequences, an optional version,
/// and a sequence that starts with the object identifier of the signature algorithm.
fn starts_like_list(der: &[u8]) -> bool {
    let fields = enter_sequence(der).and_then(enter_sequence);
    let algorithm = fields.map(|fields| if let [2, 1, _version, rest @ ..] = fields { rest } else { fields });
    matches!(algorithm.and_then(enter_sequence), Some([6, ..=16, ..]))
}

/// Checks for a PKCS #7 bundle that is shorter than its header says. Its lists come last, so they may be gone entirely.
fn is_truncated_bundle(der: &[u8]) -> bool {
    Header::from_der(der).is_ok_and(|(content, header)| {
        content.starts_with(SIGNED_DATA)
            && header.length().definite().is_ok_and(|bytes| bytes > content.len())
    })
}

/// Returns what follows the header of a sequence, even if the sequence is truncated.
fn enter_sequence(der: &[u8]) -> Option<&[u8]> {
    (der.first() == Some(&SEQUENCE)).then(|| Header::from_der(der).ok())?.map(|(content, _)| content)
}
