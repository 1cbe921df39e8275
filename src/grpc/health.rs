//! The standard gRPC health service, which reports the lock service's current state.

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::{Stream, stream};
use ticketlock_proto::v1::{admin_service_server, lock_service_server};
use tonic::{Request, Response, Status};
use tonic_health::ServingStatus;
use tonic_health::pb::health_server::Health;
use tonic_health::pb::{HealthCheckRequest, HealthCheckResponse};
use tonic_health::server::{HealthReporter, HealthService};

use super::locks::api::connection_of;
use super::locks::streams::{CountedStream, StreamLimits};
use crate::service::Service;
use crate::status::ApiError;
use crate::sync::AsyncMutex;
use crate::telemetry::Telemetry;

/// How often a watch checks whether it has to end.
const WATCH_CHECK_INTERVAL: Duration = Duration::from_secs(1);

type WatchStream = Pin<Box<dyn Stream<Item = Result<HealthCheckResponse, Status>> + Send>>;

#[derive(Clone, Copy, PartialEq, Eq)]
struct State {
    is_healthy: bool,
    accepts_locks: bool,
}

pub(super) struct HealthApi {
    service: Service,
    telemetry: Arc<Telemetry>,
    reporter: HealthReporter,
    calls: HealthService,
    reported: AsyncMutex<Option<State>>,
}

impl HealthApi {
    pub(super) fn new(service: Service, telemetry: Arc<Telemetry>) -> Self {
        let reporter = HealthReporter::new();
        Self {
            service,
            telemetry,
            calls: HealthService::from_health_reporter(reporter.clone()),
            reporter,
            reported: AsyncMutex::new(None),
        }
    }

    /// Publishes the state only if it has changed, because health watchers receive every update.
    pub(super) async fn update(&self) {
        let mut reported = self.reported.lock().await;
        let state = self.state();
        if *reported == Some(state) {
            return;
        }

        for (name, is_serving) in [
            ("", state.is_healthy),
            (admin_service_server::SERVICE_NAME, state.is_healthy),
            (lock_service_server::SERVICE_NAME, state.accepts_locks),
        ] {
            let status = if is_serving {
                ServingStatus::Serving
            } else {
                ServingStatus::NotServing
            };
            self.reporter.set_service_status(name, status).await;
        }
        *reported = Some(state);
    }

    /// Bound: a watch needs no access token, so it counts towards the long-lived streams of its connection.
    fn count_watch(&self, request: &Request<HealthCheckRequest>) -> Result<CountedStream, ApiError> {
        let connection = connection_of(request)?;
        let limits = self.service.limits();
        CountedStream::for_health_watch(&connection, &self.telemetry, StreamLimits::new(&limits, request))
    }

    /// Returns the current state. A standby is healthy, even during a takeover, but does not accept lock requests.
    fn state(&self) -> State {
        // Order: check for standby before readiness. Otherwise, a server whose takeover completes between the two
        // checks would appear neither ready nor standby, and be reported as unhealthy.
        let is_standby = self.service.active_server_if_standby().is_some();
        let accepts_locks = self.service.ready().is_ok();
        State {
            is_healthy: accepts_locks || (is_standby && !self.service.is_draining()),
            accepts_locks,
        }
    }
}

#[tonic::async_trait]
impl Health for HealthApi {
    type WatchStream = WatchStream;

    async fn check(&self, request: Request<HealthCheckRequest>) -> Result<Response<HealthCheckResponse>, Status> {
        self.update().await;
        self.calls.check(request).await
    }

    async fn watch(&self, request: Request<HealthCheckRequest>) -> Result<Response<WatchStream>, Status> {
        let counted = self.count_watch(&request);
        let counted = counted.map_err(|error| self.telemetry.error_status(error))?;
        let is_for_locks = request.get_ref().service == lock_service_server::SERVICE_NAME;
        self.update().await;
        let updates = self.calls.watch(request).await?.into_inner();

        let service = self.service.clone();
        let failure = stream::once(async move {
            let error = until_watch_ends(&service, is_for_locks).await;
            // A client that waits for SERVING sends no calls, so nothing else would move it to the active server if a
            // TCP load balancer has connected it to this one.
            counted.connection().ask_to_reconnect();
            Err(counted.final_status(error))
        });
        Ok(Response::new(Box::pin(stream::select(updates, failure))))
    }
}

/// Waits until this server is shutting down or, for a watch of the lock service, is a standby. Returns the error with
/// which it answers lock requests.
async fn until_watch_ends(service: &Service, is_for_locks: bool) -> ApiError {
    loop {
        service.clock().sleep(WATCH_CHECK_INTERVAL).await;
        if let Err(error) = service.require_active()
            && (is_for_locks || service.is_draining())
        {
            return error;
        }
    }
}
