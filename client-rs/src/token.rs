//! The token with which a client identifies itself.

use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::TryFutureExt as _;
use futures_util::future::MapOk;
use ticketlock_input::{read_text, shown_path};
use ticketlock_proto::codec::Codec;
use ticketlock_proto::fields::Fields;
use ticketlock_proto::v1::SessionResponse;
use tokio_stream::Stream;
use tonic::body::Body;
use tonic::client::Grpc;
use tonic::codegen::Service;
use tonic::codegen::http::header::{AUTHORIZATION, CONTENT_TYPE, HeaderValue};
use tonic::codegen::http::uri::PathAndQuery;
use tonic::codegen::http::{Request, Response};
use tonic::transport::channel::ResponseFuture;
use tonic::{Status, Streaming, transport};

use crate::clock::BootClock;
use crate::error::Error;
use crate::platform::Clock as _;

/// The time after which a file is read again.
const FILE_READ_INTERVAL: Duration = Duration::from_millis(100);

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

impl std::fmt::Debug for ClientToken {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ClientToken")
            .field("file", &self.file)
            .finish_non_exhaustive()
    }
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

    /// Lets the next request read the file, because the server has refused the token.
    pub(crate) fn expire(&self) {
        self.header.lock().unwrap_or_else(PoisonError::into_inner).read_at = Duration::ZERO;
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
    // Some editors start a file with a byte order mark.
    let token = token.trim_start_matches('\u{feff}').trim();
    let mut value = HeaderValue::from_str(&format!("Bearer {token}"))
        .map_err(|_| Error::Argument("the token contains invalid characters: it must be a single line".to_owned()))?;
    value.set_sensitive(true);
    Ok(value)
}

/// A channel that adds the token of the client to each request.
#[derive(Clone, Debug)]
pub(crate) struct Channel {
    inner: transport::Channel,
    token: Option<Arc<ClientToken>>,
}

impl Channel {
    pub(crate) fn new(inner: transport::Channel, token: Option<Arc<ClientToken>>) -> Self {
        Self { inner, token }
    }

    /// Calls a method for which there is no generated stub.
    pub(crate) async fn unary<Q: prost::Message + 'static, A: prost::Message + Default + 'static>(
        self,
        path: &'static str,
        request: tonic::Request<Q>,
    ) -> Result<tonic::Response<A>, Status> {
        let path = PathAndQuery::from_static(path);
        self.ready().await?.unary(request, path, Codec::default()).await
    }

    /// Calls `Session` with messages that are encoded already.
    pub(crate) async fn session(
        self,
        requests: impl Stream<Item = Fields> + Send + 'static,
    ) -> Result<tonic::Response<Streaming<SessionResponse>>, Status> {
        let path = PathAndQuery::from_static("/ticketlock.v1.LockService/Session");
        let requests = tonic::Request::new(requests);
        self.ready().await?.streaming(requests, path, Codec::default()).await
    }

    async fn ready(self) -> Result<Grpc<Self>, Status> {
        let mut grpc = Grpc::new(self);
        let ready = grpc.ready().await;
        ready.map_err(|error| Status::unavailable(error.to_string()))?;
        Ok(grpc)
    }
}

impl Service<Request<Body>> for Channel {
    type Response = Response<Body>;
    type Error = transport::Error;
    type Future = MapOk<ResponseFuture, fn(Response<Body>) -> Response<Body>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        self.inner.poll_ready(context)
    }

    fn call(&mut self, mut request: Request<Body>) -> Self::Future {
        if let Some(token) = &self.token {
            request.headers_mut().insert(AUTHORIZATION, token.header());
        }
        self.inner.call(request).map_ok(require_grpc)
    }
}

/// Replaces the web page of a proxy by an error. The gRPC library would take it for the start of a stream, and try to decode it.
fn require_grpc(response: Response<Body>) -> Response<Body> {
    let content_type = response.headers().get(CONTENT_TYPE);
    let is_grpc = content_type.is_some_and(|value| value.as_bytes().starts_with(b"application/grpc"));
    if response.status().is_success() && is_grpc {
        return response;
    }
    Status::unavailable(format!("HTTP {} from a proxy or another service", response.status())).into_http()
}
