//! The access token that authenticates the client.

use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use ticketlock_input::{log_thread, read_text, shown_path};
use tokio::time::timeout;
use tonic::codegen::http::HeaderValue;

use crate::clock::BootClock;
use crate::error::Error;
use crate::log;
use crate::net::file_reader::{FileReader, StartedRead};
use crate::net::token_function::TokenFunction;
use crate::platform::Clock as _;

/// How long the contents of a token file are cached.
const FILE_READ_INTERVAL: Duration = Duration::from_millis(100);
/// How long a request whose token was rejected waits for a read in progress, which may provide a new token.
const LATE_READ_TIMEOUT: Duration = Duration::from_secs(2);

/// Provides the token for each request.
#[derive(Clone)]
pub(crate) enum TokenSource {
    Stored(Arc<ClientToken>),
    Function(Arc<TokenFunction>),
}

impl TokenSource {
    /// Makes the next request reload the token file. Called after the server has rejected the token.
    pub(crate) fn expire(&self) {
        if let Self::Stored(token) = self {
            token.cached().read_at = Duration::ZERO;
        }
    }
}

/// An access token that is either fixed or loaded from a file.
pub(crate) struct ClientToken {
    file: Option<TokenFile>,
    header: Mutex<CachedHeader>,
}

struct TokenFile {
    path: PathBuf,
    reader: FileReader,
}

/// The server has rejected a token that the token file no longer contains.
#[derive(Debug, thiserror::Error)]
#[error("the access token was replaced during the request; retry the request")]
pub(crate) struct ReplacedToken;

/// The `authorization` header for the requests.
struct CachedHeader {
    value: HeaderValue,
    /// The time at which the latest read of the file started, on [`BootClock`].
    read_at: Duration,
}

impl ClientToken {
    pub(crate) fn new(token: &str) -> Result<Arc<Self>, Error> {
        Ok(Arc::new(Self {
            file: None,
            header: Mutex::new(CachedHeader {
                value: header(token)?,
                read_at: Duration::ZERO,
            }),
        }))
    }

    pub(crate) fn from_file(path: PathBuf) -> Result<Arc<Self>, Error> {
        let token = read_text(&path).map_err(|error| Error::Argument(error.to_string()));
        let value = token
            .and_then(|token| header(&token))
            .map_err(|error| Error::Argument(format!("token file {}: {error}", shown_path(&path))))?;

        log_thread::start_early();
        let reader = FileReader::new("access token", log::new());
        Ok(Arc::new(Self {
            file: Some(TokenFile { path, reader }),
            header: Mutex::new(CachedHeader {
                value,
                read_at: BootClock.now(),
            }),
        }))
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.cached().value == "Bearer "
    }

    /// Returns the `authorization` header, reloading the token file if `FILE_READ_INTERVAL` has passed. If the file is
    /// missing, invalid or slow, the previous token stays in use.
    pub(crate) fn header(self: &Arc<Self>) -> HeaderValue {
        if let Some(read) = self.start_due_read() {
            read.wait_briefly();
        }
        self.cached().value.clone()
    }

    /// Returns true if the token file has provided a successor for the `rejected` header, or does so shortly.
    pub(crate) async fn has_replaced(&self, rejected: &HeaderValue) -> bool {
        if let Some(file) = &self.file {
            let _ = timeout(LATE_READ_TIMEOUT, file.reader.idle()).await;
        }
        self.cached().value != rejected
    }

    fn start_due_read(self: &Arc<Self>) -> Option<StartedRead> {
        let file = self.file.as_ref()?;
        let mut cached = self.cached();
        let now = BootClock.now();
        if now - cached.read_at <= FILE_READ_INTERVAL {
            return None;
        }

        let token = Arc::clone(self);
        let path = file.path.clone();
        let read = file.reader.start(move || token.reload(&path))?;
        cached.read_at = now;
        Some(read)
    }

    fn reload(&self, path: &Path) {
        // The file is briefly empty while it is being overwritten.
        if let Ok(token) = read_text(path)
            && !token.trim().is_empty()
            && let Ok(changed) = header(&token)
        {
            self.cached().value = changed;
        }
    }

    fn cached(&self) -> MutexGuard<'_, CachedHeader> {
        self.header.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

pub(crate) fn header(token: &str) -> Result<HeaderValue, Error> {
    let mut value = HeaderValue::from_str(&format!("Bearer {}", unwrapped(token))).map_err(|_| {
        Error::Argument(
            "the access token contains line breaks or invalid characters; \
             use the token that `ticketlock join` saves"
                .to_owned(),
        )
    })?;
    value.set_sensitive(true);
    Ok(value)
}

/// Strips what editors and shells add around a token: a byte order mark, whitespace, quotes and a `Bearer` prefix.
pub(crate) fn unwrapped(token: &str) -> &str {
    let is_wrapping = |letter: char| letter.is_whitespace() || "\u{feff}\"'".contains(letter);
    let token = token.trim_matches(is_wrapping);
    match token.split_once(' ') {
        Some((scheme, rest)) if scheme.eq_ignore_ascii_case("bearer") => rest.trim_matches(is_wrapping),
        _ => token,
    }
}
