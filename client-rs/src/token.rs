//! The token with which a client identifies itself.

use std::error::Error as StdError;
use std::panic::AssertUnwindSafe;
use std::path::PathBuf;
use std::pin::Pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use futures_util::FutureExt as _;
use ticketlock_input::{read_text, shown_path};
use tonic::codegen::http::HeaderValue;

use crate::clock::BootClock;
use crate::error::Error;
use crate::platform::Clock as _;

/// The time after which a file is read again.
const FILE_READ_INTERVAL: Duration = Duration::from_millis(100);

type TokenFuture = Pin<Box<dyn Future<Output = Result<String, Box<dyn StdError + Send + Sync>>> + Send>>;

/// Provides the token for each request.
#[derive(Clone)]
pub(crate) enum TokenSource {
    Stored(Arc<ClientToken>),
    /// A function of the application.
    Function(Arc<dyn Fn() -> TokenFuture + Send + Sync>),
}

/// The reason that the function of the application has not provided a token.
#[derive(Debug, thiserror::Error)]
#[error("the token function has failed: {0}")]
pub(crate) struct TokenFunctionError(String);

impl TokenSource {
    /// Returns the `authorization` header for a request.
    pub(crate) async fn header(&self) -> Result<HeaderValue, TokenFunctionError> {
        let function = match self {
            Self::Stored(token) => return Ok(token.header()),
            Self::Function(function) => function,
        };
        // A panic would end the task that renews all locks of the client.
        let calling = AssertUnwindSafe(async { function().await });
        let token = match calling.catch_unwind().await {
            Ok(Ok(token)) => token,
            Ok(Err(error)) => return Err(TokenFunctionError(error.to_string())),
            Err(_) => return Err(TokenFunctionError("it has panicked".to_owned())),
        };
        if unwrapped(&token).is_empty() {
            return Err(TokenFunctionError("the token is empty".to_owned()));
        }
        header(&token).map_err(|error| TokenFunctionError(error.to_string()))
    }

    /// Lets the next request read the file, because the server has refused the token.
    pub(crate) fn expire(&self) {
        if let Self::Stored(token) = self {
            token.header.lock().unwrap_or_else(PoisonError::into_inner).read_at = Duration::ZERO;
        }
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
        let value = token.and_then(|token| header(&token)).map_err(|error| {
            let name = shown_path(&path);
            Error::Argument(format!(
                "token file {name}: {error} (the setting TICKETLOCK_TOKEN_FILE)"
            ))
        })?;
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
