//! TLS handshakes. Each one uses the current contents of the CA and client certificate files, which tonic cannot
//! reload. Established connections are not affected by a change.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use rustls::client::ResolvesClientCert;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::sign::CertifiedKey;
use rustls::{AlertDescription, CertificateError, ClientConfig, Error, SignatureScheme};
use ticketlock_input::credentials::{Credentials, Identity, Reloadable, load_identity, parse_authorities};
use ticketlock_input::trust::ServerTrust;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use crate::Tls;
use crate::hints::{self, with_hint};

const ALPN_HTTP2: &[u8] = b"h2";

/// Loads the value for [`Credentials::identity`].
///
/// # Errors
/// If a file is invalid, or the certificate does not belong to the key.
pub fn load_client_certificate(cert_file: &Path, key_file: &Path) -> Result<Reloadable<Identity>, String> {
    let provider = Arc::unwrap_or_clone(crypto_provider());
    load_identity("cert_file and key_file", cert_file, key_file, provider)
}

/// The TLS settings for one endpoint.
pub(crate) struct Encryption {
    name: ServerName<'static>,
    provider: Arc<CryptoProvider>,
    credentials: Arc<Credentials>,
    /// The trusted certificates if `credentials` has no CA file.
    fixed_trust: Arc<ServerTrust>,
}

/// A connection whose handshake is complete on our side. In TLS 1.3, the server can still reject the client certificate.
pub(crate) struct Encrypted {
    pub stream: TlsStream<TcpStream>,
    /// The likely cause if the server closes the connection without a response. Set if it requested a certificate.
    pub close_hint: Option<&'static str>,
}

impl Encryption {
    pub(crate) fn new(host: &str, tls: &Tls, credentials: &Arc<Credentials>) -> Result<Self, String> {
        let name = ServerName::try_from(host.to_owned());
        let provider = crypto_provider();
        let fixed_trust = if credentials.authorities.is_some() {
            ServerTrust::new(&provider)
        } else if let Some(pem) = &tls.ca_certificates {
            let certificates: Result<_, _> = CertificateDer::pem_slice_iter(pem).collect();
            let certificates = certificates.map_err(|error| format!("invalid CA certificates: {error}"))?;
            configured_trust(&provider, certificates)
        } else {
            system_trust(&provider)?
        };

        Ok(Self {
            name: name.map_err(|error| error.to_string())?,
            provider,
            credentials: Arc::clone(credentials),
            fixed_trust: Arc::new(fixed_trust),
        })
    }

    pub(crate) async fn handshake(&self, tcp: TcpStream) -> Result<Encrypted, String> {
        let certificate = Arc::new(self.client_certificate().map_err(|error| error.to_string())?);
        let config = self.config(&certificate).map_err(|error| error.to_string())?;

        let connector = TlsConnector::from(Arc::new(config));
        let connected = connector.connect(self.name.clone(), tcp).await;
        let close_hint = certificate.rejection_hint();
        let stream = connected.map_err(|error| with_hint(&error.to_string(), handshake_hint(&error, close_hint)))?;

        let (_, session) = stream.get_ref();
        if session.alpn_protocol() != Some(ALPN_HTTP2) {
            return Err("HTTP/2 was not negotiated.".to_owned());
        }
        Ok(Encrypted { stream, close_hint })
    }

    fn client_certificate(&self) -> Result<ClientCertificate, Error> {
        let mut certified = None;
        if let Some(identity) = &self.credentials.identity {
            let identity = identity.latest();
            let (chain, key) = &*identity;
            certified = Some(CertifiedKey::from_der(chain.clone(), key.clone_key(), &self.provider)?);
        }
        Ok(ClientCertificate {
            certified: certified.map(Arc::new),
            was_requested: AtomicBool::new(false),
        })
    }

    fn config(&self, certificate: &Arc<ClientCertificate>) -> Result<ClientConfig, Error> {
        let trust = match &self.credentials.authorities {
            Some(file) => Arc::new(configured_trust(&self.provider, parse_authorities(&file.latest()))),
            None => Arc::clone(&self.fixed_trust),
        };
        let certificate = Arc::clone(certificate);
        let mut config = ClientConfig::builder_with_provider(Arc::clone(&self.provider))
            .with_safe_default_protocol_versions()?
            .dangerous()
            .with_custom_certificate_verifier(trust)
            .with_client_cert_resolver(certificate);
        config.alpn_protocols.push(ALPN_HTTP2.into());
        Ok(config)
    }
}

/// Presents the client certificate in one handshake, if there is one, and records whether the server requested it.
#[derive(Debug)]
struct ClientCertificate {
    certified: Option<Arc<CertifiedKey>>,
    was_requested: AtomicBool,
}

impl ClientCertificate {
    /// Returns the hint for a connection that the server closes, if the server requested a client certificate. That
    /// request alone is not an error, because proxies can ask for an optional certificate.
    fn rejection_hint(&self) -> Option<&'static str> {
        let hint = match self.certified {
            Some(_) => hints::CERTIFICATE_REJECTED,
            None => hints::CERTIFICATE_MISSING,
        };
        self.was_requested.load(Ordering::Relaxed).then_some(hint)
    }
}

impl ResolvesClientCert for ClientCertificate {
    fn resolve(&self, _issuers: &[&[u8]], _schemes: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        self.was_requested.store(true, Ordering::Relaxed);
        self.certified.clone()
    }

    fn has_certs(&self) -> bool {
        self.certified.is_some()
    }
}

/// Returns the likely cause of a failed handshake.
fn handshake_hint(error: &io::Error, rejection_hint: Option<&'static str>) -> Option<&'static str> {
    match error.get_ref().and_then(|cause| cause.downcast_ref::<Error>()) {
        Some(Error::InvalidCertificate(problem)) if is_untrusted(problem) => Some(hints::UNKNOWN_CA),
        // The server found no signature algorithm for its key.
        Some(Error::AlertReceived(AlertDescription::HandshakeFailure)) if rejection_hint.is_none() => {
            Some(hints::UNSUPPORTED_KEY)
        }
        Some(Error::AlertReceived(_)) | None => rejection_hint,
        Some(_) => None,
    }
}

fn is_untrusted(problem: &CertificateError) -> bool {
    match problem {
        // A bad signature means that a trusted CA has the issuer's name, but another key.
        CertificateError::UnknownIssuer | CertificateError::BadSignature => true,
        // rustls has no variant for a self-signed CA certificate that is not configured.
        CertificateError::Other(cause) => format!("{cause:?}").contains("CaUsedAsEndEntity"),
        _ => false,
    }
}

fn configured_trust(provider: &CryptoProvider, certificates: Vec<CertificateDer<'static>>) -> ServerTrust {
    let mut trust = ServerTrust::new(provider);
    for certificate in certificates {
        // A corrupt certificate must not disable the others.
        let _ = trust.add_configured(certificate);
    }
    trust
}

fn system_trust(provider: &CryptoProvider) -> Result<ServerTrust, String> {
    let roots = rustls_native_certs::load_native_certs().certs;
    if roots.is_empty() {
        return Err("no native certs found; install the system's CA certificates, or set ca_file".to_owned());
    }
    let mut trust = ServerTrust::new(provider);
    trust.add_system_roots(roots);
    Ok(trust)
}

/// Returns `ring`, unless the application has selected another provider.
#[expect(deprecated, reason = "the alternative, aws-lc-rs, needs more build tools")]
fn crypto_provider() -> Arc<CryptoProvider> {
    let selected = CryptoProvider::get_default().cloned();
    selected.unwrap_or_else(|| Arc::new(rustls::crypto::ring::default_provider()))
}
