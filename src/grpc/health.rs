//! The standard health service of gRPC, which reports the present state of the lock service.

use ticketlock_proto::v1::{admin_service_server, lock_service_server};
use tonic::{Request, Response, Status};
use tonic_health::ServingStatus;
use tonic_health::pb::health_server::Health;
use tonic_health::pb::{HealthCheckRequest, HealthCheckResponse};
use tonic_health::server::{HealthReporter, HealthService, WatchStream};

use crate::service::Service;
use crate::sync::AsyncMutex;

#[derive(Clone, Copy, PartialEq, Eq)]
struct State {
    is_healthy: bool,
    accepts_locks: bool,
}

pub(super) struct HealthApi {
    service: Service,
    reporter: HealthReporter,
    calls: HealthService,
    reported: AsyncMutex<Option<State>>,
}

impl HealthApi {
    pub(super) fn new(service: Service) -> Self {
        let reporter = HealthReporter::new();
        Self {
            service,
            calls: HealthService::from_health_reporter(reporter.clone()),
            reporter,
            reported: AsyncMutex::new(None),
        }
    }

    /// Reports the state if it has changed. Clients that watch the health service receive each report.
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

    /// A standby is healthy, also while it takes over, but does not serve requests for locks.
    fn state(&self) -> State {
        // Order: a take-over that ends between these two questions must not look like a failure.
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
        self.update().await;
        self.calls.watch(request).await
    }
}
