//! Reads certificates and private keys with rustls. Each error names the file and the cause.

use std::io;
use std::path::Path;

use rustls::client::verify_server_cert_signed_by_trust_anchor;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::sign::CertifiedKey;
use rustls::{CertificateError, Error, RootCertStore};

use crate::{NOT_UTF8, decode_lossy, read, shown_path};

const CERTIFICATE: &str = "CERTIFICATE";
const KEY: &str = "PRIVATE KEY";

/// Reads all certificates of a file: at least one.
pub fn certificates(path: &Path) -> io::Result<Vec<CertificateDer<'static>>> {
    parse_file(path, CERTIFICATE, parse_certificates)
}

/// Like [`certificates`], but returns the checked text, for libraries that parse it themselves.
pub fn certificates_as_text(path: &Path) -> io::Result<Vec<u8>> {
    parse_file(path, CERTIFICATE, |text| parse_certificates(text).map(|_| text.into()))
}

/// Reads a chain of certificates and the key of the first one.
pub fn identity(
    chain_file: &Path,
    key_file: &Path,
    provider: &CryptoProvider,
) -> io::Result<(Vec<CertificateDer<'static>>, PrivateKeyDer<'static>)> {
    let chain = certificates(chain_file)?;
    let key = parse_file(key_file, KEY, |text| {
        PrivateKeyDer::from_pem_slice(text.as_bytes()).ok()
    })?;
    let check = |chain: &[CertificateDer<'static>]| CertifiedKey::from_der(chain.to_vec(), key.clone_key(), provider);
    let problem = match check(&chain) {
        Ok(_) => return Ok((chain, key)),
        Err(Error::InconsistentKeys(_)) => match chain.chunks(1).position(|one| check(one).is_ok()) {
            Some(index) => format!(
                "the chain is in the wrong order: certificate {} matches the private key, so it must come first",
                index + 1
            ),
            None => format!(
                "the certificate does not match the private key in {}",
                shown_path(key_file)
            ),
        },
        Err(Error::InvalidCertificate(_)) => "the first certificate is corrupt or is not X.509 version 3".to_owned(),
        Err(_) => {
            let problem =
                "the key is corrupt or unsupported; use RSA (2048 to 4096 bits), ECDSA (P-256 or P-384) or Ed25519";
            return Err(invalid(key_file, problem));
        }
    };
    Err(invalid(chain_file, &problem))
}

/// Describes the first certificate of a file that is not valid at this time.
#[must_use]
pub fn find_expired(path: &Path, certificates: &[CertificateDer<'_>]) -> Option<String> {
    certificates.iter().zip(1..).find_map(|(certificate, number)| {
        // rustls checks the dates before the issuer, so verifying against an empty trust store reveals date errors.
        let parsed = ParsedCertificate::try_from(certificate).ok()?;
        let nobody = RootCertStore::empty();
        let problem = match verify_server_cert_signed_by_trust_anchor(&parsed, &nobody, &[], UnixTime::now(), &[]) {
            Err(Error::InvalidCertificate(CertificateError::ExpiredContext { .. } | CertificateError::Expired)) => {
                "has expired; renew it"
            }
            Err(Error::InvalidCertificate(CertificateError::NotValidYetContext { .. })) => {
                "is not valid yet; check this host's clock"
            }
            _ => return None,
        };
        Some(format!("{}: certificate {number} {problem}", shown_path(path)))
    })
}

fn invalid(path: &Path, problem: &str) -> io::Error {
    io::Error::other(format!("{}: {problem}", shown_path(path)))
}

/// Parses the sections of one kind, such as `CERTIFICATE`, or explains why `parse` has rejected the file.
fn parse_file<T>(path: &Path, kind: &str, parse: impl Fn(&str) -> Option<T>) -> io::Result<T> {
    let bytes = read(path).map_err(|error| invalid(path, &error.to_string()))?;
    // Concatenated files can have a byte order mark each, and rustls would skip the certificate that follows it.
    let text = decode_lossy(&bytes).replace('\u{feff}', "");
    parse(&text).ok_or_else(|| {
        let cause = explain(&bytes, &text, kind);
        invalid(path, &format!("cannot read the {}: {cause}", kind.to_lowercase()))
    })
}

/// Returns `None` unless rustls finds every certificate that is not commented out. It skips some malformed ones without
/// an error, which would silently drop a CA from a bundle.
fn parse_certificates(text: &str) -> Option<Vec<CertificateDer<'static>>> {
    let certificates: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(text.as_bytes()).collect();
    let certificates = certificates.ok()?;
    let begun = marker_lines(text).flat_map(|line| line.matches("BEGIN CERTIFICATE-"));
    let is_complete = certificates.len() == begun.count() && !text.contains('\0');
    (is_complete && !certificates.is_empty()).then_some(certificates)
}

/// Returns the lines with `BEGIN` or `END` markers, except for comments, in which other text comes first.
fn marker_lines(text: &str) -> impl Iterator<Item = &str> {
    let is_wrapping = |letter: char| letter.is_whitespace() || letter == '"' || letter == '\'';
    text.split(['\r', '\n'])
        .filter(move |line| line.trim_start_matches(is_wrapping).starts_with("-----"))
}

/// Guesses why a file was rejected, and tells the user what to do. rustls's own errors can quote a private key.
fn explain(bytes: &[u8], text: &str, kind: &str) -> &'static str {
    let is_der = bytes.starts_with(b"0") && str::from_utf8(bytes).is_err();
    match kind {
        KEY if is_der => "the file is binary DER or PKCS #12; convert it to PEM with `openssl pkey -in FILE -out NEW`",
        _ if is_der => "the file is binary DER or PKCS #12; convert it to PEM with `openssl x509 -in FILE -out NEW`",
        _ if text.contains('\0') => NOT_UTF8,
        KEY if text.contains("ENCRYPTED") => "the key is encrypted; decrypt it with `openssl pkey -in FILE -out NEW`",
        KEY if text.contains("BEGIN OPENSSH") => "this is an SSH key, not a TLS private key",
        _ if text.contains("BEGIN TRUSTED") && !text.contains("BEGIN CERTIFICATE") => {
            "this is OpenSSL's TRUSTED CERTIFICATE format; convert it with `openssl x509 -in FILE -out NEW`"
        }
        _ if marker_lines(text).any(|line| line.contains(&format!("{kind}-"))) => explain_layout(text),
        _ if text.contains("CERTIFICATE REQUEST") => "this is a certificate signing request; have a CA sign it",
        KEY if text.contains(CERTIFICATE) => "it contains a certificate; the key and certificate files may be swapped",
        CERTIFICATE if text.contains(KEY) => "it contains a private key; the key and certificate files may be swapped",
        _ if text.contains("BEGIN PUBLIC KEY") => "this is a public key",
        _ if text.trim().is_empty() => "the file is empty",
        _ if text.starts_with("LS0tLS1") => "the whole file is Base64-encoded; decode it with `base64 -d`",
        _ => "expected PEM format, with -----BEGIN at the start of a line",
    }
}

/// Like [`explain`], for a file that has a section of the right kind.
fn explain_layout(text: &str) -> &'static str {
    let is_alone = |line: &str| line.starts_with('-') && line.matches("-----").count() <= 2;
    let count = |marker| marker_lines(text).filter(|line| line.starts_with(marker)).count();
    if !marker_lines(text).all(is_alone) {
        "each -----BEGIN and -----END marker needs a line of its own; restore the line breaks, and remove any \
         indentation or quotes"
    } else if count("-----BEGIN") > count("-----END") {
        "the file is truncated before an END line; copy it again"
    } else {
        "a section is not valid Base64; copy the file again"
    }
}
