//! The token with which a client identifies itself.

use std::path::PathBuf;
use std::pin::Pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use ticketlock_input::{read_text, shown_path};
use tokio::time::timeout;
use tonic::codegen::http::HeaderValue;

use crate::clock::BootClock;
use crate::error::Error;
use crate::platform::Clock as _;

/// The time after which a file is read again.
const FILE_READ_INTERVAL: Duration = Duration::from_millis(100);

/// If the function of the application needs longer, the previous token is used. The server would otherwise seem to be silent.
const FUNCTION_PATIENCE: Duration = Duration::from_millis(500);
/// Bound: the time for which a call of that function can hang.
const FUNCTION_TIME_MAX: Duration = Duration::from_secs(30);

/// Its output is `None` after an error.
type TokenFuture = Pin<Box<dyn Future<Output = Option<String>> + Send>>;

/// Provides the token for each request.
#[derive(Clone)]
pub(crate) enum TokenSource {
    Stored(Arc<ClientToken>),
    Function(Arc<TokenFunction>),
}

impl TokenSource {
    /// Returns the `authorization` header for a request.
    pub(crate) async fn header(self) -> Result<HeaderValue, TokenFunctionError> {
        match self {
            Self::Stored(token) => Ok(token.header()),
            Self::Function(function) => function.header().await,
        }
    }

    /// Lets the next request read the file, because the server has refused the token.
    pub(crate) fn expire(&self) {
        if let Self::Stored(token) = self {
            token.header.lock().unwrap_or_else(PoisonError::into_inner).read_at = Duration::ZERO;
        }
    }
}

/// A function of the application that provides the token.
pub(crate) struct TokenFunction {
    function: Box<dyn Fn() -> TokenFuture + Send + Sync>,
    /// The header with the latest valid token.
    previous: Mutex<Option<HeaderValue>>,
}

/// The reason that the function of the application has not provided a token.
#[derive(Debug, thiserror::Error)]
#[error("the token function has failed: {0}")]
pub(crate) struct TokenFunctionError(String);

impl TokenFunction {
    pub(crate) fn new(function: Box<dyn Fn() -> TokenFuture + Send + Sync>) -> Self {
        let previous = Mutex::default();
        Self { function, previous }
    }

    /// Calls the function. Returns the previous header if it fails or is slow.
    async fn header(self: Arc<Self>) -> Result<HeaderValue, TokenFunctionError> {
        let previous = self.previous.lock().unwrap_or_else(PoisonError::into_inner).clone();
        // In its own task, a late result still serves the next request, and a panic does not end the task that renews the locks.
        let task = tokio::spawn(self.call());
        let result = async { task.await.unwrap_or_else(|_| Err("it has panicked".to_owned())) };
        let Some(previous) = previous else {
            return result.await.map_err(TokenFunctionError);
        };
        match timeout(FUNCTION_PATIENCE, result).await {
            Ok(Ok(header)) => Ok(header),
            Ok(Err(problem)) => {
                tracing::warn!("the previous token is used: {}", TokenFunctionError(problem));
                Ok(previous)
            }
            Err(_) => Ok(previous),
        }
    }

    async fn call(self: Arc<Self>) -> Result<HeaderValue, String> {
        let token = timeout(FUNCTION_TIME_MAX, (self.function)()).await;
        let token = token.map_err(|_| "it has not returned in time")?;
        let token = token.ok_or("it has returned an error")?;
        if unwrapped(&token).is_empty() {
            return Err("the token is empty".to_owned());
        }
        let header = header(&token).map_err(|error| error.to_string())?;
        *self.previous.lock().unwrap_or_else(PoisonError::into_inner) = Some(header.clone());
        Ok(header)
    }
}

/// A token, or a file that contains it.
pub(crate) struct ClientToken {
    file: Option<PathBuf>,
    header: Mutex<CachedHeader>,
}

/// The `authorization` header for the requests.
struct CachedHeader {
    value: HeaderValue,
    /// The time at which the file was last read, on [`BootClock`].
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
        Ok(Arc::new(Self {
            file: Some(path),
            header: Mutex::new(CachedHeader {
                value,
                read_at: BootClock.now(),
            }),
        }))
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.header() == "Bearer "
    }

    /// Returns the header. A file that has changed is used within a second. If it is missing or invalid, the earlier token
    /// remains in use.
    fn header(&self) -> HeaderValue {
        let mut current = self.header.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(path) = &self.file
            && BootClock.now() - current.read_at > FILE_READ_INTERVAL
        {
            current.read_at = BootClock.now();
            // A file is empty for a moment while it is overwritten.
            if let Ok(token) = read_text(path)
                && !token.trim().is_empty()
                && let Ok(changed) = header(&token)
            {
                current.value = changed;
            }
        }
        current.value.clone()
    }
}

fn header(token: &str) -> Result<HeaderValue, Error> {
    let mut value = HeaderValue::from_str(&format!("Bearer {}", unwrapped(token)))
        .map_err(|_| Error::Argument("the token has several lines or invalid characters".to_owned()))?;
    value.set_sensitive(true);
    Ok(value)
}

/// Removes what editors and shells add to a token: a byte order mark, spaces, quotes, and the word `Bearer`.
fn unwrapped(token: &str) -> &str {
    let is_wrapping = |letter: char| letter.is_whitespace() || "\u{feff}\"'".contains(letter);
    let token = token.trim_matches(is_wrapping);
    match token.split_once(' ') {
        Some((scheme, rest)) if scheme.eq_ignore_ascii_case("bearer") => rest.trim_matches(is_wrapping),
        _ => token,
    }
}
