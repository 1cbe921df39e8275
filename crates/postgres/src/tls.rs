//! The TLS configuration for each value of `sslmode`.

use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::{CryptoProvider, WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, ClientConfig, DigitallySignedStruct, Error, RootCertStore, SignatureScheme};
use ticketlock_input::pem;
use tokio_postgres::config::SslMode;
use tokio_postgres_rustls::MakeRustlsConnect;

use crate::error::{InvalidSetting, invalid};
use crate::settings::Settings;

/// Returns whether TLS is required, and its configuration. Unlike in psql, `require` checks the certificate.
pub(crate) fn configure(settings: &Settings) -> Result<(SslMode, MakeRustlsConnect), InvalidSetting> {
    let name = settings.choice(
        "sslmode",
        &["prefer", "disable", "allow", "require", "verify-ca", "verify-full"],
    )?;
    let mode = match name {
        "disable" => SslMode::Disable,
        "allow" | "prefer" => SslMode::Prefer,
        // Everybody can get a certificate of a public authority for some name.
        "verify-ca" if settings.authority_file().is_none() => {
            return Err(invalid(
                "sslmode=verify-ca needs sslrootcert=FILE; for a public authority, use verify-full",
            ));
        }
        _ => SslMode::Require,
    };
    let provider = crypto_provider();
    let authorities = if mode == SslMode::Require {
        Some(Authorities::read(settings)?)
    } else {
        None
    };
    let verifier = Verifier {
        authorities,
        checks_name: name != "verify-ca",
        algorithms: provider.signature_verification_algorithms,
    };
    let versions = match settings.choice("ssl_min_protocol_version", &["TLSv1.2", "TLSv1.3", "TLSv1.1", "TLSv1"])? {
        "TLSv1.3" => &[&rustls::version::TLS13],
        _ => rustls::DEFAULT_VERSIONS,
    };
    let builder = ClientConfig::builder_with_provider(Arc::clone(&provider)).with_protocol_versions(versions);
    let builder = builder.map_err(|error| invalid(format!("ssl_min_protocol_version: {error}")))?;
    let builder = builder.dangerous().with_custom_certificate_verifier(Arc::new(verifier));
    let mut config = if mode != SslMode::Disable
        && let Some(chain) = settings.get("sslcert")
    {
        let key = settings
            .get("sslkey")
            .ok_or_else(|| invalid("sslcert needs sslkey=FILE"))?;
        let config = pem::identity(chain.as_ref(), key.as_ref(), &provider)
            .and_then(|(chain, key)| builder.with_client_auth_cert(chain, key).map_err(std::io::Error::other));
        config.map_err(|error| invalid(format!("sslcert and sslkey cannot be used: {error}")))?
    } else {
        builder.with_no_client_auth()
    };
    config.enable_sni = settings.choice("sslsni", &["1", "0"])? == "1";
    // PostgreSQL requires this with `sslnegotiation=direct`.
    config.alpn_protocols = vec![b"postgresql".to_vec()];
    Ok((mode, MakeRustlsConnect::new(config)))
}

/// Returns `ring`, unless the application has selected another provider.
#[expect(deprecated, reason = "the alternative, aws-lc-rs, needs more build tools")]
fn crypto_provider() -> Arc<CryptoProvider> {
    let selected = CryptoProvider::get_default().cloned();
    selected.unwrap_or_else(|| Arc::new(rustls::crypto::ring::default_provider()))
}

#[derive(Debug)]
struct Authorities {
    roots: RootCertStore,
    certificates: Vec<CertificateDer<'static>>,
}

impl Authorities {
    fn read(settings: &Settings) -> Result<Self, InvalidSetting> {
        let certificates = match settings.authority_file() {
            Some(file) => pem::certificates(file.as_ref()).map_err(|error| invalid(format!("sslrootcert={error}")))?,
            None => rustls_native_certs::load_native_certs().certs,
        };
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(certificates.iter().cloned());
        if roots.is_empty() {
            return Err(invalid(
                "sslmode: no certificate authority was found; name one with sslrootcert=FILE or SSL_CERT_FILE",
            ));
        }
        Ok(Self { roots, certificates })
    }
}

#[derive(Debug)]
struct Verifier {
    /// `None` accepts every certificate, for the modes that also accept a connection without TLS.
    authorities: Option<Authorities>,
    checks_name: bool,
    algorithms: WebPkiSupportedAlgorithms,
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        chain: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        if let Some(Authorities { roots, certificates }) = &self.authorities {
            let parsed = ParsedCertificate::try_from(certificate)?;
            match verify_server_cert_signed_by_trust_anchor(&parsed, roots, chain, now, self.algorithms.all) {
                // `openssl req -x509` marks a self-signed certificate as an authority, which rustls does not accept from a server.
                Err(Error::InvalidCertificate(CertificateError::Other(_))) if certificates.contains(certificate) => {}
                verified => verified?,
            }
            if self.checks_name {
                verify_server_name(&parsed, name)?;
            }
        }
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
