//! Enforces a call's `grpc-timeout` header, even after its response stream has started.

use std::convert::Infallible;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use http::{HeaderMap, Request, Response};
use http_body::Frame;
use ticketlock_core::types::Time;
use tonic::Status;
use tonic::body::Body;

use crate::http_api::is_grpc;
use crate::service::Clock;
use crate::status::{ApiError, ErrorReason};
use crate::store::BoxFuture;
use crate::telemetry::Telemetry;

/// Request extension: when a gRPC call arrived, and for how long its client waits.
#[derive(Clone, Copy)]
pub(in crate::grpc) struct CallDeadline {
    pub start: Time,
    pub timeout: Duration,
}

/// Ends one call at its deadline.
pub(in crate::grpc) struct Deadline {
    passed: BoxFuture<'static, ()>,
    telemetry: Arc<Telemetry>,
}

impl Deadline {
    /// Starts the deadline of a request that arrives now, if it has one, and adds a [`CallDeadline`] to the request.
    pub(in crate::grpc) fn start(
        request: &mut Request<Body>,
        clock: Clock,
        telemetry: &Arc<Telemetry>,
    ) -> Option<Self> {
        let timeout = grpc_timeout(request.headers())?;
        if !is_grpc(request.headers()) {
            return None;
        }

        let start = clock.now();
        request.extensions_mut().insert(CallDeadline { start, timeout });
        let end = start.after(timeout);
        Some(Self {
            passed: Box::pin(async move { clock.sleep_until(end).await }),
            telemetry: Arc::clone(telemetry),
        })
    }

    /// Waits for the response until the deadline, and applies the same deadline to its body.
    pub(in crate::grpc) async fn limit(
        mut self,
        responding: impl Future<Output = Result<Response<Body>, Infallible>>,
    ) -> Result<Response<Body>, Infallible> {
        tokio::select! {
            biased;
            response = responding => Ok(response?.map(|body| self.limit_body(body))),
            () = &mut self.passed => Ok(self.status().into_http()),
        }
    }

    fn limit_body(self, body: Body) -> Body {
        // An error response consists only of headers, so there is no body to limit.
        if http_body::Body::is_end_stream(&body) {
            return body;
        }
        Body::new(TimedBody::Open { body, deadline: self })
    }

    fn status(&self) -> Status {
        let text = "the call's deadline expired; to limit only the time spent waiting for a lock, use wait_timeout";
        self.telemetry
            .error_status(ApiError::new(ErrorReason::DeadlineExceeded, text))
    }
}

/// A response body with a deadline. When that passes, the inner body is dropped, as if the client had cancelled.
enum TimedBody {
    Open { body: Body, deadline: Deadline },
    Expired,
}

impl http_body::Body for TimedBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let Self::Open { body, deadline } = &mut *self else {
            return Poll::Ready(None);
        };
        if let Poll::Ready(frame) = Pin::new(body).poll_frame(context) {
            return Poll::Ready(frame);
        }
        ready!(deadline.passed.as_mut().poll(context));
        let mut trailers = HeaderMap::new();
        let added = deadline.status().add_header(&mut trailers);
        *self = Self::Expired;
        Poll::Ready(Some(added.map(|()| Frame::trailers(trailers))))
    }

    fn is_end_stream(&self) -> bool {
        match self {
            Self::Open { body, .. } => body.is_end_stream(),
            Self::Expired => true,
        }
    }
}

/// Returns the time for which a gRPC client waits for the response. An invalid value is ignored.
fn grpc_timeout(headers: &HeaderMap) -> Option<Duration> {
    let text = headers.get("grpc-timeout")?.to_str().ok()?;
    let unit_at = text.len().checked_sub(1)?;
    let (count, unit) = text.split_at_checked(unit_at)?;
    let unit = match unit {
        "H" => Duration::from_secs(3600),
        "M" => Duration::from_secs(60),
        "S" => Duration::from_secs(1),
        "m" => Duration::from_millis(1),
        "u" => Duration::from_micros(1),
        "n" => Duration::from_nanos(1),
        _ => return None,
    };
    unit.checked_mul(count.parse().ok()?)
}
