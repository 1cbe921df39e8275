//! Decides whether a client trusts the certificate of a Ticketlock server or a database.
//!
//! The rules are those of rustls, with one exception. `openssl req -x509` marks a self-signed certificate as a CA, and
//! rustls rejects a CA certificate from a server (`CaUsedAsEndEntity`). Such a certificate is accepted here if the user
//! has configured exactly that certificate. It must still pass all other checks.

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::{CryptoProvider, WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, DigitallySignedStruct, Error, RootCertStore, SignatureScheme};
use x509_cert::der::Decode as _;
use x509_cert::der::oid::db::rfc5280::ID_KP_SERVER_AUTH;
use x509_cert::ext::pkix::{BasicConstraints, ExtendedKeyUsage};
use x509_cert::{Certificate, TbsCertificate};

/// The certificates that a client trusts.
#[derive(Debug)]
pub struct ServerTrust {
    roots: RootCertStore,
    /// The roots that the user has configured explicitly. A server may present one of these as its own certificate.
    configured: Vec<CertificateDer<'static>>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl ServerTrust {
    /// Creates a verifier that trusts nothing.
    #[must_use]
    pub fn new(provider: &CryptoProvider) -> Self {
        Self {
            roots: RootCertStore::empty(),
            configured: Vec::new(),
            algorithms: provider.signature_verification_algorithms,
        }
    }

    /// Trusts a certificate that the user has configured, both as an issuer and as a server's own certificate.
    pub fn add_configured(&mut self, certificate: CertificateDer<'static>) -> Result<(), Error> {
        self.roots.add(certificate.clone())?;
        self.configured.push(certificate);
        Ok(())
    }

    /// Trusts the certificates of the system trust store as issuers only. Ignores those that cannot be parsed.
    pub fn add_system_roots(&mut self, certificates: Vec<CertificateDer<'static>>) {
        self.roots.add_parsable_certificates(certificates);
    }

    /// Checks everything about a server's certificate except its name.
    pub fn verify_chain(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<(), Error> {
        let parsed = ParsedCertificate::try_from(certificate)?;
        if let Some(fields) = self.configured_ca(certificate) {
            check_dates(&fields, now)?;
            return Ok(check_server_usage(&fields)?);
        }
        verify_server_cert_signed_by_trust_anchor(&parsed, &self.roots, intermediates, now, self.algorithms.all)
    }

    /// Returns the fields of a certificate that is marked as a CA and is byte-identical to a configured one.
    fn configured_ca(&self, certificate: &CertificateDer<'_>) -> Option<TbsCertificate> {
        if !self.configured.contains(certificate) {
            return None;
        }
        let fields = Certificate::from_der(certificate).ok()?.tbs_certificate().clone();
        let (_is_critical, constraints) = fields.get_extension::<BasicConstraints>().ok()??;
        constraints.ca.then_some(fields)
    }
}

fn check_dates(fields: &TbsCertificate, time: UnixTime) -> Result<(), CertificateError> {
    let not_before = UnixTime::since_unix_epoch(fields.validity().not_before.to_unix_duration());
    let not_after = UnixTime::since_unix_epoch(fields.validity().not_after.to_unix_duration());
    if time < not_before {
        return Err(CertificateError::NotValidYetContext { time, not_before });
    }
    if time > not_after {
        return Err(CertificateError::ExpiredContext { time, not_after });
    }
    Ok(())
}

/// As in rustls, a certificate without an extended key usage is valid for every purpose.
fn check_server_usage(fields: &TbsCertificate) -> Result<(), CertificateError> {
    match fields.get_extension::<ExtendedKeyUsage>() {
        Ok(None) => Ok(()),
        Ok(Some((_is_critical, ExtendedKeyUsage(usages)))) if usages.contains(&ID_KP_SERVER_AUTH) => Ok(()),
        Ok(Some(_)) => Err(CertificateError::InvalidPurpose),
        Err(_) => Err(CertificateError::BadEncoding),
    }
}

impl ServerCertVerifier for ServerTrust {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        self.verify_chain(certificate, intermediates, now)?;
        verify_server_name(&ParsedCertificate::try_from(certificate)?, name)?;
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(message, certificate, signature, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, certificate, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}
