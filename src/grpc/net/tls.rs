//! TLS for the connections of clients, with certificates that can be replaced while the server runs.
//!
//! TLS runs on top of [`TrackedIo`], which sees how a client closes the connection (T3). A client that is killed does
//! not end the TLS stream properly, so on the outside, it could not be distinguished from one that is unreachable.

use std::io;
use std::path::Path;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::Error;
use rustls::server::WebPkiClientVerifier;
use rustls::{RootCertStore, ServerConfig};
use ticketlock_input::{pem, shown_path};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, ReadBuf};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;
use tonic::transport::server::Connected;
use x509_cert::Certificate;
use x509_cert::der::Decode as _;

use super::connection::{RequestConnection, TrackedIo};
use super::plain_http;
use super::rejection_log::RejectionLog;
use crate::config::TlsFiles;
use crate::service::Clock;
use crate::sync::Mutex;
use crate::system::watched_files::WatchedFiles;

/// A handshake must be complete after this time.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);

/// The reason why the files cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    #[error("{}", describe(.0, .1))]
    File(String, Error),
    /// For example, the key does not belong to the certificate.
    #[error("cannot use the certificate: {0}")]
    Certificate(#[from] rustls::Error),
    /// The file with certificate authorities is invalid.
    #[error("cannot use the CA certificates in tls-client-ca: {0}")]
    ClientCa(#[from] rustls::server::VerifierBuilderError),
}

/// Accepts TLS connections with the newest valid certificate.
pub struct Tls {
    files: TlsFiles,
    /// A snapshot of the files, taken before they were first loaded so that no change is missed.
    watched: WatchedFiles,
    current: Mutex<LoadedFiles>,
    reload_problem: Mutex<Option<String>>,
    rejections: RejectionLog,
}

/// A TLS configuration that was successfully loaded from the files.
pub(in crate::grpc) struct LoadedFiles {
    config: Arc<ServerConfig>,
    /// The earliest expiry among the certificates in the chain, in Unix seconds.
    expiry: Option<u64>,
}

impl Tls {
    /// Loads the certificate and the key, and checks that they belong together.
    pub fn load(files: TlsFiles) -> Result<Self, TlsError> {
        let TlsFiles {
            certificate,
            key,
            client_ca,
        } = files.clone();
        let watched = WatchedFiles::new([certificate, key].into_iter().chain(client_ca));
        Ok(Self {
            current: Mutex::new(load_files(&files)?),
            files,
            watched,
            reload_problem: Mutex::default(),
            rejections: RejectionLog::default(),
        })
    }

    /// Loads the files again after they have changed. Until they are valid, new connections use the earlier
    /// certificate. Never ends.
    pub async fn reload_changes(&self, clock: Clock) {
        let mut files = self.watched.clone();
        loop {
            files.changed(clock).await;
            match self.read() {
                Ok(loaded) => {
                    self.replace(loaded);
                    tracing::info!("reloaded the TLS certificate; new connections will use it");
                }
                Err(error) => {
                    tracing::error!(%error, "failed to reload the TLS certificate; keeping the current one");
                    *self.reload_problem.lock() = Some(error.to_string());
                }
            }
        }
    }

    /// Returns why the latest file change could not be loaded, unless a reload has succeeded since.
    pub(in crate::grpc) fn reload_problem(&self) -> Option<String> {
        self.reload_problem.lock().clone()
    }

    /// Loads and validates the files without applying them.
    pub(in crate::grpc) fn read(&self) -> Result<LoadedFiles, TlsError> {
        load_files(&self.files)
    }

    /// Applies the result of [`Self::read`] to new connections.
    pub(in crate::grpc) fn replace(&self, loaded: LoadedFiles) {
        *self.current.lock() = loaded;
        *self.reload_problem.lock() = None;
    }

    /// Returns when the certificate in use expires, in seconds since 1970.
    pub(in crate::grpc) fn expiry(&self) -> Option<u64> {
        self.current.lock().expiry
    }

    /// Performs the handshake. Returns `None` if it fails.
    pub async fn accept(self: Arc<Self>, io: TrackedIo, clock: Clock) -> Option<TlsStream<TrackedIo>> {
        let RequestConnection(client) = io.connect_info();
        let acceptor = TlsAcceptor::from(Arc::clone(&self.current.lock().config));
        let mut accepted = Err(io::ErrorKind::TimedOut.into());
        let accept = async { accepted = handshake(acceptor, io).await };
        clock.run_until(clock.now().after(HANDSHAKE_TIMEOUT), accept).await;
        if let Err(error) = &accepted {
            tracing::debug!(%error, client = %client.address(), "TLS handshake failed");
            self.rejections.record(error, client.address(), clock.now());
        }
        accepted.ok()
    }
}

/// Performs the TLS handshake. A client that sends plaintext HTTP gets an error response instead.
async fn handshake(acceptor: TlsAcceptor, mut io: TrackedIo) -> io::Result<TlsStream<TrackedIo>> {
    let mut start = [0; plain_http::START_BYTES];
    io.read_exact(&mut start).await?;
    if plain_http::is_request(start) {
        plain_http::refuse(io).await?;
        return Err(io::Error::other("the client sent plaintext HTTP to a TLS port"));
    }

    // The bytes read above are the start of the first TLS record, so feed them to rustls.
    let mut passed_on = Ok(0);
    let accepting = acceptor.accept_with(io, |tls| passed_on = tls.read_tls(&mut start.as_slice()));
    passed_on?;
    accepting.await
}

#[expect(
    deprecated,
    reason = "the alternative, aws-lc, cannot be built without additional programs"
)]
fn load_files(files: &TlsFiles) -> Result<LoadedFiles, TlsError> {
    // Pass the provider explicitly, because an embedding application may have no process default, or a different one.
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let identity = pem::identity(&files.certificate, &files.key, &provider);
    let (certificates, key) = identity.map_err(|error| file_error(&files.certificate, error))?;
    if let Some(problem) = pem::find_expired(&files.certificate, &certificates) {
        tracing::warn!("clients may reject this server's TLS certificate: {problem}");
    }

    let config = ServerConfig::builder_with_provider(Arc::clone(&provider)).with_safe_default_protocol_versions()?;
    let config = match &files.client_ca {
        None => config.with_no_client_auth(),
        Some(path) => {
            let mut roots = RootCertStore::empty();
            let authorities = pem::certificates(path).map_err(|error| file_error(path, error))?;
            let (_added, damaged) = roots.add_parsable_certificates(authorities);
            if damaged > 0 {
                tracing::warn!(damaged, "{}: ignoring invalid CA certificates", path.display());
            }
            let verifier = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider).build()?;
            config.with_client_cert_verifier(verifier)
        }
    };

    let expiry = certificates.iter().filter_map(expiry_of).min();
    let mut config = config.with_single_cert(certificates, key)?;
    config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    Ok(LoadedFiles {
        config: Arc::new(config),
        expiry,
    })
}

/// Returns the end of a certificate's validity in seconds since 1970.
fn expiry_of(certificate: &CertificateDer<'_>) -> Option<u64> {
    let parsed = Certificate::from_der(certificate)
        .inspect_err(|error| tracing::warn!(%error, "failed to read a TLS certificate's expiry date"))
        .ok()?;
    Some(
        parsed
            .tbs_certificate()
            .validity()
            .not_after
            .to_unix_duration()
            .as_secs(),
    )
}

fn file_error(path: &Path, error: io::Error) -> TlsError {
    TlsError::File(shown_path(path), Error::Io(error))
}

/// Returns the message for a file that cannot be used. An I/O error already names the file. The other errors of the
/// library are not shown, because they quote the content, which can be a private key.
fn describe(path: &str, error: &Error) -> String {
    match error {
        Error::Io(error) => error.to_string(),
        _ => format!("{path}: not valid PEM"),
    }
}

/// The I/O of a client, with or without encryption.
pub enum ClientIo {
    Plain(TrackedIo),
    Encrypted(Box<TlsStream<TrackedIo>>),
}

impl Connected for ClientIo {
    type ConnectInfo = RequestConnection;

    fn connect_info(&self) -> RequestConnection {
        match self {
            Self::Plain(io) => io.connect_info(),
            Self::Encrypted(stream) => {
                let (io, _tls) = stream.get_ref();
                io.connect_info()
            }
        }
    }
}

impl AsyncRead for ClientIo {
    fn poll_read(self: Pin<&mut Self>, context: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Plain(io) => Pin::new(io).poll_read(context, buffer),
            Self::Encrypted(stream) => Pin::new(stream).poll_read(context, buffer),
        }
    }
}

impl AsyncWrite for ClientIo {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            Self::Plain(io) => Pin::new(io).poll_write(context, bytes),
            Self::Encrypted(stream) => Pin::new(stream).poll_write(context, bytes),
        }
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Plain(io) => Pin::new(io).poll_flush(context),
            Self::Encrypted(stream) => Pin::new(stream).poll_flush(context),
        }
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Plain(io) => Pin::new(io).poll_shutdown(context),
            Self::Encrypted(stream) => Pin::new(stream).poll_shutdown(context),
        }
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            Self::Plain(io) => Pin::new(io).poll_write_vectored(context, slices),
            Self::Encrypted(stream) => Pin::new(stream).poll_write_vectored(context, slices),
        }
    }

    fn is_write_vectored(&self) -> bool {
        match self {
            Self::Plain(io) => io.is_write_vectored(),
            Self::Encrypted(stream) => stream.is_write_vectored(),
        }
    }
}
