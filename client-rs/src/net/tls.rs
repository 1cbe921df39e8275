//! TLS for endpoints that start with `https`.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use rustls::crypto::CryptoProvider;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::{CertificateError, ClientConfig};
use ticketlock_input::invitation::Invitation;
use ticketlock_input::trust::ServerTrust;
use ticketlock_input::{pem, shown_path};
use tokio_rustls::TlsConnector;

use crate::Error;
use crate::log::Log;
use crate::net::file_reader::FileReader;
use crate::platform::Io;

/// TLS configuration for a client.
///
/// The files are reloaded for each new connection, so you can rotate them at any time. While they are unreadable,
/// invalid or slow to read, the client keeps using their previous contents.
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
    ca_certificates: Vec<CertificateDer<'static>>,
    /// True if the system's root CAs are trusted even though other CAs are configured.
    keeps_system_roots: bool,
    identity: Option<IdentityFiles>,
}

/// The PEM files of the client certificate and its private key.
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
    /// Creates a configuration that trusts the system's root CAs.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Trusts only the CAs in this PEM file. It can also contain the server's own self-signed certificate.
    #[must_use]
    pub fn ca_file(mut self, path: impl Into<PathBuf>) -> Self {
        self.ca_file = Some(path.into());
        self
    }

    /// Trusts only these DER-encoded CA certificates. Ignored if the list is empty or [`ca_file`](Self::ca_file) is
    /// set.
    #[must_use]
    pub fn ca_certificates(mut self, certificates: impl IntoIterator<Item = Vec<u8>>) -> Self {
        self.ca_certificates = certificates.into_iter().map(CertificateDer::from).collect();
        self
    }

    /// Trusts the system's root CAs in addition to the configured ones. Only for the CLI's `TICKETLOCK_EXTRA_CA`.
    #[doc(hidden)]
    #[must_use]
    pub fn keep_system_roots(mut self) -> Self {
        self.keeps_system_roots = true;
        self
    }

    /// Presents a client certificate for mutual TLS. Both arguments are paths to PEM files.
    #[must_use]
    pub fn certificate(mut self, certificate: impl Into<PathBuf>, key: impl Into<PathBuf>) -> Self {
        self.identity = Some(IdentityFiles {
            certificate: certificate.into(),
            key: key.into(),
        });
        self
    }

    /// Fills in any unset files from `defaults`.
    pub(crate) fn or(self, defaults: Self) -> Self {
        let default_ca_file = defaults.ca_file.filter(|_| self.ca_certificates.is_empty());
        Self {
            ca_file: self.ca_file.or(default_ca_file),
            ca_certificates: self.ca_certificates,
            keeps_system_roots: self.keeps_system_roots,
            identity: self.identity.or(defaults.identity),
        }
    }

    /// Trusts the CAs of an invitation, unless others are configured.
    pub(crate) fn or_invited(self, invitation: &Invitation) -> Self {
        if self.ca_file.is_some() || !self.ca_certificates.is_empty() {
            return self;
        }
        self.ca_certificates(invitation.authorities())
    }

    pub(crate) fn has_files(&self) -> bool {
        self.ca_file.is_some() || !self.ca_certificates.is_empty() || self.identity.is_some()
    }

    #[expect(
        deprecated,
        reason = "the alternative, aws-lc, cannot be built without additional programs"
    )]
    fn read(&self) -> io::Result<LoadedFiles> {
        // Choose the crypto provider explicitly, because the process may have no default or a different one.
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let trust = Arc::new(self.read_trust(&provider)?);
        let config = ClientConfig::builder_with_provider(Arc::clone(&provider)).with_safe_default_protocol_versions();
        let config = config
            .map_err(io::Error::other)?
            .dangerous()
            .with_custom_certificate_verifier(trust);
        let Some(files) = &self.identity else {
            return Ok(LoadedFiles {
                config: for_http2(config.with_no_client_auth()),
                chain: Vec::new(),
            });
        };
        let identity = pem::identity(&files.certificate, &files.key, &provider);
        let (chain, key) = identity
            .map_err(|error| in_setting(&error, "cert and cert key, or TICKETLOCK_CERT and TICKETLOCK_CERT_KEY"))?;
        let config = config.with_client_auth_cert(chain.clone(), key);
        Ok(LoadedFiles {
            config: for_http2(config.map_err(io::Error::other)?),
            chain,
        })
    }

    fn read_trust(&self, provider: &CryptoProvider) -> io::Result<ServerTrust> {
        let mut trust = ServerTrust::new(provider);
        if let Some(path) = &self.ca_file {
            add_ca_file(&mut trust, path).map_err(|error| in_setting(&error, "ca or TICKETLOCK_CA"))?;
        } else {
            for certificate in &self.ca_certificates {
                trust.add_configured(certificate.clone()).map_err(io::Error::other)?;
            }
        }

        let is_configured = self.ca_file.is_some() || !self.ca_certificates.is_empty();
        if !is_configured || self.keeps_system_roots {
            trust.add_system_roots(rustls_native_certs::load_native_certs().certs);
        }
        Ok(trust)
    }
}

/// Adds the certificates in a PEM file to `trust`. Skips corrupt ones, and fails if none is usable.
fn add_ca_file(trust: &mut ServerTrust, path: &Path) -> io::Result<()> {
    let mut has_usable = false;
    for certificate in pem::certificates(path)? {
        has_usable |= trust.add_configured(certificate).is_ok();
    }
    if !has_usable {
        return Err(io::Error::other(format!(
            "{}: invalid content; expected a PEM file with certificates, but every certificate in the file is corrupt",
            shown_path(path)
        )));
    }
    Ok(())
}

/// Appends the setting's name to a file error, because the path may be redacted or come from an inherited environment
/// variable.
fn in_setting(error: &io::Error, setting: &str) -> io::Error {
    io::Error::other(format!("{error} ({setting})"))
}

/// Performs the TLS handshakes for one client's connections.
pub(crate) struct Encryption {
    /// A rustls configuration supplied by the application, which takes precedence over `files`.
    own: Option<Arc<ClientConfig>>,
    files: ClientTls,
    reader: FileReader,
    state: Mutex<LoadState>,
    log: Log,
}

#[derive(Default)]
struct LoadState {
    /// The result of the last successful load.
    loaded: Option<LoadedFiles>,
    /// Why the latest reload failed, until that has been logged.
    failure: Option<io::Error>,
}

struct LoadedFiles {
    config: Arc<ClientConfig>,
    /// The client certificate and its intermediates. Empty without mutual TLS.
    chain: Vec<CertificateDer<'static>>,
}

impl Encryption {
    pub(crate) fn from_files(files: ClientTls, log: Log) -> Self {
        Self {
            own: None,
            files,
            reader: FileReader::new("TLS certificates", Arc::clone(&log)),
            state: Mutex::default(),
            log,
        }
    }

    pub(crate) fn from_config(config: ClientConfig, log: Log) -> Self {
        Self {
            own: Some(for_http2(config)),
            ..Self::from_files(ClientTls::default(), log)
        }
    }

    pub(crate) fn has_certificate(&self) -> bool {
        match &self.own {
            Some(config) => config.client_auth_cert_resolver.has_certs(),
            None => self.files.identity.is_some(),
        }
    }

    /// Returns a message if the loaded client certificate has expired. A server that rejects the certificate often
    /// closes the connection without giving a reason.
    pub(crate) fn find_expired(&self) -> Option<String> {
        let path = &self.files.identity.as_ref()?.certificate;
        pem::find_expired(path, &self.state().loaded.as_ref()?.chain)
    }

    /// Loads the files, so that problems are reported before the first connection.
    pub(crate) fn check_files(self: &Arc<Self>) -> Result<(), Error> {
        if self.files.has_files() {
            ticketlock_input::log_thread::start_early();
            self.config().map_err(|error| Error::Argument(error.to_string()))?;
        }
        Ok(())
    }

    /// Performs the TLS handshake, and verifies that the server's certificate is valid for `host`.
    pub(crate) async fn connect(self: &Arc<Self>, host: &str, io: Box<dyn Io>) -> io::Result<Box<dyn Io>> {
        let name = host.trim_start_matches('[').trim_end_matches(']').to_owned();
        let name = ServerName::try_from(name).map_err(io::Error::other)?;
        let connector = TlsConnector::from(self.config()?);
        let stream = connector.connect(name, io).await;
        Ok(Box::new(stream.map_err(|error| self.add_advice(error))?))
    }

    /// Rewrites common handshake errors to tell the user what to change.
    fn add_advice(&self, error: io::Error) -> io::Error {
        let problem = match error.get_ref().and_then(|cause| cause.downcast_ref()) {
            Some(rustls::Error::InvalidMessage(_)) => {
                return io::Error::other(
                    "invalid TLS response; if the server does not use TLS, use an http:// endpoint",
                );
            }
            Some(rustls::Error::InvalidCertificate(problem)) => problem,
            _ => return error,
        };
        let message = match problem {
            // An unknown CA with the same name as a trusted one, such as `localhost`, shows up as a signature error.
            CertificateError::UnknownIssuer
            | CertificateError::BadSignature
            | CertificateError::UnsupportedSignatureAlgorithmForPublicKeyContext { .. } => {
                format!("invalid peer certificate: UnknownIssuer. {}", self.how_to_trust())
            }
            CertificateError::Expired | CertificateError::ExpiredContext { .. } => {
                format!("{error}. Run `ticketlock init --renew` on the server, or check this host's clock")
            }
            CertificateError::NotValidYet | CertificateError::NotValidYetContext { .. } => {
                format!("{error}. Check the clocks of this host and the server")
            }
            // rustls does not export the type of this cause.
            CertificateError::Other(cause) if self.own.is_none() && cause.to_string().contains("CaUsedAsEndEntity") => {
                "invalid peer certificate: CaUsedAsEndEntity. The server's certificate is marked as a CA, as self-signed \
                 ones often are. To trust it, set ca (TICKETLOCK_CA) to that exact certificate"
                    .to_owned()
            }
            _ => return error,
        };
        io::Error::other(message)
    }

    /// Returns advice on how to trust the server's CA, depending on where this client's CAs come from.
    fn how_to_trust(&self) -> &'static str {
        if self.own.is_some() {
            "Add the server's CA certificate to your TLS configuration"
        } else if self.files.ca_file.is_none() && !self.files.ca_certificates.is_empty() {
            "The server's CA differs from the configured CA; if you use an invitation, ask an operator for a new one"
        } else {
            "Set ca (TICKETLOCK_CA) to the server's CA certificate, or run `ticketlock join` \
             and load the resulting client.env; if you use TICKETLOCK_INVITATION, check that it lists this endpoint"
        }
    }

    /// Returns the TLS configuration for a new connection, reloading the files. A certificate and its key are not
    /// rotated atomically, so a failed load is an error only if no earlier load has succeeded.
    fn config(self: &Arc<Self>) -> io::Result<Arc<ClientConfig>> {
        if let Some(config) = &self.own {
            return Ok(Arc::clone(config));
        }
        let Some(previous) = self.loaded_config() else {
            let loaded = self.files.read()?;
            return Ok(Arc::clone(&self.state().loaded.insert(loaded).config));
        };

        let encryption = Arc::clone(self);
        if let Some(read) = self.reader.start(move || encryption.reload()) {
            read.wait_briefly();
        }

        let failure = self.state().failure.take();
        if let Some(error) = failure {
            self.log.write(move || {
                tracing::warn!("failed to reload the TLS certificates; keeping the current ones: {error}");
            });
        }
        Ok(self.loaded_config().unwrap_or(previous))
    }

    fn reload(&self) {
        let read = self.files.read();
        let mut state = self.state();
        match read {
            Ok(loaded) => {
                state.loaded = Some(loaded);
                state.failure = None;
            }
            Err(error) => state.failure = Some(error),
        }
    }

    fn loaded_config(&self) -> Option<Arc<ClientConfig>> {
        self.state().loaded.as_ref().map(|loaded| Arc::clone(&loaded.config))
    }

    fn state(&self) -> MutexGuard<'_, LoadState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn for_http2(mut config: ClientConfig) -> Arc<ClientConfig> {
    config.alpn_protocols = vec![b"h2".to_vec()];
    Arc::new(config)
}
