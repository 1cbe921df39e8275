//! TLS for endpoints that start with `https`.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use rustls::pki_types::ServerName;
use rustls::{CertificateError, ClientConfig, RootCertStore};
use ticketlock_input::{pem, shown_path};
use tokio_rustls::TlsConnector;

use crate::Error;
use crate::platform::Io;

/// Settings for encrypted connections. The files are read for each new connection, so they can be replaced at any time.
///
/// ```no_run
/// # async fn f() -> Result<(), ticketlock_client::Error> {
/// let tls = ticketlock_client::ClientTls::new().ca_file("/etc/ticketlock/ca.pem");
/// let client = ticketlock_client::Client::builder()
///     .endpoint("https://locks.example.com:8476")
///     .tls(tls)
///     .connect()
///     .await?;
/// # Ok(()) }
/// ```
#[derive(Clone, Default)]
pub struct ClientTls {
    ca_file: Option<PathBuf>,
    identity: Option<IdentityFiles>,
}

/// The PEM files with which the client proves who it is.
#[derive(Clone)]
struct IdentityFiles {
    certificate: PathBuf,
    key: PathBuf,
}

impl std::fmt::Debug for ClientTls {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let identity = self
            .identity
            .as_ref()
            .map(|files| (shown_path(&files.certificate), shown_path(&files.key)));
        f.debug_struct("ClientTls")
            .field("ca_file", &self.ca_file.as_deref().map(shown_path))
            .field("identity", &identity)
            .finish()
    }
}

impl ClientTls {
    /// Trusts the certificate authorities of the operating system.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Only trusts the certificate authorities in this PEM file.
    #[must_use]
    pub fn ca_file(mut self, path: impl Into<PathBuf>) -> Self {
        self.ca_file = Some(path.into());
        self
    }

    /// Sends a client certificate. Both arguments are PEM files.
    #[must_use]
    pub fn certificate(mut self, certificate: impl Into<PathBuf>, key: impl Into<PathBuf>) -> Self {
        self.identity = Some(IdentityFiles {
            certificate: certificate.into(),
            key: key.into(),
        });
        self
    }

    pub(crate) fn has_certificate(&self) -> bool {
        self.identity.is_some()
    }

    /// Returns a message if the client's certificate has expired. A server that refuses it often closes the connection without a reason.
    pub(crate) fn find_expired(&self) -> Option<String> {
        let path = &self.identity.as_ref()?.certificate;
        let chain = pem::certificates(path).ok()?;
        pem::find_expired(path, &chain)
    }

    /// Reads the files, to report problems before the first connection.
    pub(crate) fn check_files(&self) -> Result<(), Error> {
        if self.ca_file.is_some() || self.identity.is_some() {
            self.config().map_err(|error| Error::Argument(error.to_string()))?;
        }
        Ok(())
    }

    /// Encrypts a connection, and checks that the certificate of the server is valid for `host`.
    pub(crate) async fn connect(&self, host: &str, io: Box<dyn Io>) -> io::Result<Box<dyn Io>> {
        let name = host.trim_start_matches('[').trim_end_matches(']').to_owned();
        let name = ServerName::try_from(name).map_err(io::Error::other)?;
        let connector = TlsConnector::from(Arc::new(self.config()?));
        let stream = connector.connect(name, io).await.map_err(add_advice)?;
        Ok(Box::new(stream))
    }

    #[expect(
        deprecated,
        reason = "the alternative, aws-lc, cannot be built without additional programs"
    )]
    fn config(&self) -> io::Result<ClientConfig> {
        let mut roots = RootCertStore::empty();
        match &self.ca_file {
            Some(path) => roots.add_parsable_certificates(pem::certificates(path)?),
            None => roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs),
        };
        // Explicit, because the process may have no default, or another one.
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let config = ClientConfig::builder_with_provider(Arc::clone(&provider)).with_safe_default_protocol_versions();
        let config = config.map_err(io::Error::other)?.with_root_certificates(roots);
        let mut config = match &self.identity {
            None => config.with_no_client_auth(),
            Some(files) => {
                let (chain, key) = pem::identity(&files.certificate, &files.key, &provider)?;
                config.with_client_auth_cert(chain, key).map_err(io::Error::other)?
            }
        };
        config.alpn_protocols = vec![b"h2".to_vec()];
        Ok(config)
    }
}

/// Replaces the usual errors of a handshake by messages that tell the user what to change.
fn add_advice(error: io::Error) -> io::Error {
    match error.get_ref().and_then(|cause| cause.downcast_ref()) {
        Some(rustls::Error::InvalidMessage(_)) => io::Error::other("the server does not use TLS: try http"),
        // The signature is wrong if another authority has the same name, such as `localhost`.
        Some(rustls::Error::InvalidCertificate(
            CertificateError::UnknownIssuer
            | CertificateError::BadSignature
            | CertificateError::UnsupportedSignatureAlgorithmForPublicKeyContext { .. },
        )) => io::Error::other(
            "invalid peer certificate: UnknownIssuer. Name the file of its certificate authority (--ca)",
        ),
        _ => error,
    }
}
