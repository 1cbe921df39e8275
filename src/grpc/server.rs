//! Runs the server: listens for connections, serves the API, and shuts down within a time limit.

use std::future::Future;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use ticketlock_core::control::POOL_TEXT_BYTES_MAX;
use ticketlock_proto::v1::admin_service_server::AdminServiceServer;
use ticketlock_proto::v1::console_service_server::ConsoleServiceServer;
use ticketlock_proto::v1::control_service_server::ControlServiceServer;
use ticketlock_proto::v1::lock_service_server::LockServiceServer;
use ticketlock_proto::v1::operator_service_server::OperatorServiceServer;
use tokio::net::TcpListener;
use tonic::server::NamedService;
use tonic::service::Routes;
use tonic_health::ServingStatus;
use tonic_health::server::HealthReporter;
use tower::Layer as _;

use super::locks::api::LockApi;
use super::middleware::ObserveLayer;
use super::net::admin_socket::AdminSocket;
use super::net::connection::{Connections, Listen};
use super::net::tls::{Tls, TlsError};
use super::operators::admin::AdminApi;
use super::operators::audit::AuditLog;
use super::operators::operator::OperatorApi;
use super::reload::Reloader;
use super::transport::Transport;
use crate::access::{Access, AccessError};
use crate::config::{AdminAccess, ServerConfig, ServerOptions};
use crate::http_api;
use crate::monitoring::HttpServer;
use crate::service::{Clock, IdSource, Service, ServiceError};
use crate::store::{BoxFuture, Role, Store};
use crate::sync::watch;
use crate::telemetry::Telemetry;

/// The interval at which the health service is updated.
const HEALTH_INTERVAL: Duration = Duration::from_millis(500);
/// The shutdown time divided by this number is reserved for closing connections.
const CLOSING_DIVISOR: u32 = 5;
/// The only call of `LockService` on the socket for operators. With it, they check that the socket belongs to the server they mean.
const SERVER_INFO_CALL: &str = "/ticketlock.v1.LockService/GetServerInfo";
/// Bound: the size of a request that lists the members of a pool.
const POOL_REQUEST_BYTES_MAX: usize = POOL_TEXT_BYTES_MAX + 64 * 1024;

/// The reason why a server could not start or has stopped.
#[derive(Debug, thiserror::Error)]
pub enum ServeError {
    #[error("cannot start: {0}")]
    Start(#[from] ServiceError),
    /// The descriptors for gRPC reflection are invalid.
    #[error("reflection: {0}")]
    Reflection(#[from] tonic_reflection::server::Error),
    /// The descriptors for the HTTP API are invalid.
    #[error("HTTP API: {0}")]
    HttpApi(#[from] prost_reflect::DescriptorError),
    /// The gRPC server has failed.
    #[error("cannot serve: {0}")]
    Transport(#[from] tonic::transport::Error),
    /// The file with tokens and rules cannot be used.
    #[error("access file {0}")]
    Access(AccessError),
    /// The certificate cannot be used.
    #[error("TLS: {0}")]
    Tls(TlsError),
    /// The audit log cannot be written.
    #[error("cannot open the audit log {path}: {error}")]
    AuditLog { path: String, error: io::Error },
    /// The HTTP server for metrics and health checks could not be started.
    #[error("cannot serve over HTTP: {0}")]
    Http(io::Error),
}

/// A server that has acquired its shards, but does not listen yet.
pub struct Server {
    service: Service,
    telemetry: Arc<Telemetry>,
    tls: Option<Arc<Tls>>,
    access: Option<Arc<Access>>,
}

impl Server {
    /// Acquires and recovers all shards of `store`.
    pub fn start(
        store: Arc<dyn Store>,
        config: ServerConfig,
        ids: IdSource,
    ) -> BoxFuture<'static, Result<Self, ServeError>> {
        Self::start_with(store, config, ServerOptions::default(), ids)
    }

    /// As [`start`](Self::start), with further settings.
    pub fn start_with(
        store: Arc<dyn Store>,
        config: ServerConfig,
        options: ServerOptions,
        ids: IdSource,
    ) -> BoxFuture<'static, Result<Self, ServeError>> {
        // Boxed for the same reason as in `run_boxed`.
        Box::pin(Self::start_unboxed(store, config, options, ids))
    }

    async fn start_unboxed(
        store: Arc<dyn Store>,
        config: ServerConfig,
        options: ServerOptions,
        ids: IdSource,
    ) -> Result<Self, ServeError> {
        let tls = config.tls.clone().map(Tls::load).transpose().map_err(ServeError::Tls)?;
        let access = config
            .access
            .as_deref()
            .map(Access::load)
            .transpose()
            .map_err(ServeError::Access)?;
        let clock = Clock::new();
        let telemetry = Telemetry::new(clock, config.metrics);
        let observer = Arc::clone(&telemetry);
        let service = Service::start_with(store, (Arc::new(config), options), clock, ids, observer).await?;
        let totals = service.totals();
        let (holders, waiters) = (totals.iter().map(|it| it.holders), totals.iter().map(|it| it.waiters));
        let (holders, waiters): (u64, u64) = (holders.sum(), waiters.sum());
        if holders + waiters > 0 {
            let recovery_grace = service.config().core.recovery_grace;
            tracing::info!(
                holders,
                waiters,
                ?recovery_grace,
                "locks recovered; their clients can reconnect"
            );
        }
        Ok(Self {
            service,
            telemetry,
            tls: tls.map(Arc::new),
            access: access.map(Arc::new),
        })
    }

    /// Returns the service, for programs that embed a server.
    #[must_use]
    pub fn service(&self) -> &Service {
        &self.service
    }

    /// Returns the metrics of this server.
    #[must_use]
    pub fn telemetry(&self) -> &Arc<Telemetry> {
        &self.telemetry
    }

    /// Returns an object that can change the settings while the server runs.
    #[must_use]
    pub fn reloader(&self) -> Reloader {
        Reloader {
            service: self.service.clone(),
            tls: self.tls.clone(),
            access: self.access.clone(),
        }
    }

    /// Serves until `shutdown` completes or an operator calls `Drain`, and then shuts down. This takes at most the configured
    /// time, whatever clients do.
    pub fn run(
        self,
        listener: impl Listen,
        http: Option<TcpListener>,
        shutdown: impl Future<Output = ()> + Send + 'static,
    ) -> BoxFuture<'static, Result<(), ServeError>> {
        self.run_boxed(Box::new(listener), http, Box::pin(shutdown))
    }

    /// A function that is neither generic nor `async`, so the server is compiled with this library, and not again in each program.
    fn run_boxed(
        self,
        listener: Box<dyn Listen>,
        http: Option<TcpListener>,
        shutdown: BoxFuture<'static, ()>,
    ) -> BoxFuture<'static, Result<(), ServeError>> {
        Box::pin(self.run_until(listener, http, shutdown))
    }

    async fn run_until(
        self,
        listener: Box<dyn Listen>,
        http: Option<TcpListener>,
        mut shutdown: BoxFuture<'static, ()>,
    ) -> Result<(), ServeError> {
        let (config, clock) = (self.service.config(), self.service.clock());
        self.log_address(&*listener);
        let api = (self.tls.is_some(), listener.local_addr().map_or(0, |it| it.port()));
        let connections = Connections::new(
            config.limits.connections_max,
            config.keepalive_timeout,
            clock,
            Arc::clone(&self.telemetry),
        );
        let health = HealthReporter::new();
        let (admin, [network_operators, local_operators]) = self.operator_calls(http.as_ref())?;
        let admin_socket = self.open_admin_socket(&*listener);
        let locks = self.lock_calls(admin_socket.as_ref());
        let mut routes = self.routes(&health, locks.clone(), network_operators)?;
        let (stop, stopped) = watch::channel(false);
        if config.admin == AdminAccess::AllClients {
            routes = routes.add_service(admin.clone());
        }
        let socket_routes = local_operators.add_service(admin).into_axum_router();
        let socket_routes = socket_routes.route_service(SERVER_INFO_CALL, locks.clone());
        let serving_admins = async {
            let Some(socket) = admin_socket else { return };
            let (socket, routes) = (Box::new(socket), Routes::from(socket_routes));
            self.serve(socket, (None, None), (routes, None), &connections, stopped.clone())
                .await;
        };
        let serving = self.serve(
            listener,
            (self.tls.clone(), self.access.clone()),
            (routes, Some(locks)),
            &connections,
            stopped.clone(),
        );
        let mut serving = std::pin::pin!(async { tokio::join!(serving, serving_admins) });
        // It runs until the end, so that `/readyz` can respond with the reason of a shutdown.
        let _http = http
            .map(|listener| HttpServer::start(listener, self.service.clone(), Arc::clone(&self.telemetry), api))
            .transpose()
            .map_err(ServeError::Http)?;
        let mut background_tasks = std::pin::pin!(self.run_background_tasks(&health, &connections));
        tokio::select! {
            biased;
            () = &mut shutdown => {}
            () = self.service.drain_requested() => {}
            _ = &mut serving => return Ok(()),
            () = &mut background_tasks => {}
        }
        tracing::info!("stopping");
        let shutting_down = self.shut_down(&health, stop, &connections);
        let mut shutting_down = std::pin::pin!(shutting_down);
        tokio::select! {
            biased;
            () = &mut shutting_down => {}
            _ = async { tokio::join!(&mut serving, &mut background_tasks) } => {}
        }
        tracing::info!("stopped");
        Ok(())
    }

    fn log_address(&self, listener: &dyn Listen) {
        let Ok(address) = listener.local_addr() else { return };
        let (store, tls) = (self.service.store(), &self.service.config().tls);
        let partition = store.partition().map(|it| it.name());
        tracing::info!(%address, store = store.name(), partition, durability = store.durability(), "serving");
        let has_client_certificates = tls.as_ref().is_some_and(|tls| tls.client_ca.is_some());
        if !address.ip().is_loopback() && !has_client_certificates && self.access.is_none() {
            tracing::warn!(%address, "everybody who can reach this address can acquire and release locks, because there is no authentication");
        }
    }

    fn open_audit_log(&self) -> Result<AuditLog, ServeError> {
        let path = self.service.config().audit_log.as_deref();
        AuditLog::open(path).map_err(|error| ServeError::AuditLog {
            path: path.map(|path| path.display().to_string()).unwrap_or_default(),
            error,
        })
    }

    /// Opens the socket for operators. Without it, the server is still useful, so an error only causes a warning.
    fn open_admin_socket(&self, listener: &dyn Listen) -> Option<AdminSocket> {
        let path = match &self.service.config().admin {
            AdminAccess::AllClients => return None,
            AdminAccess::Socket(path) => Ok(path.clone()),
            AdminAccess::UserSocket => listener
                .local_addr()
                .and_then(|it| AdminSocket::default_path(it.port())),
        };
        let name = path.as_ref().map(|path| path.display().to_string()).unwrap_or_default();
        match path.and_then(|path| AdminSocket::bind_unused(&path)) {
            Ok(socket) => Some(socket),
            Err(error) => {
                tracing::warn!(%error, path = name, "operators cannot use this server, because its socket cannot be created");
                None
            }
        }
    }

    /// Serves the connections of one listener until `stopped` is true.
    async fn serve(
        &self,
        listener: Box<dyn Listen>,
        (tls, access): (Option<Arc<Tls>>, Option<Arc<Access>>),
        (routes, locks): (Routes, Option<LockServiceServer<LockApi>>),
        connections: &Arc<Connections>,
        stopped: watch::Receiver<bool>,
    ) {
        let observe = ObserveLayer::new(self.service.clone(), Arc::clone(&self.telemetry), access);
        let transport = Transport {
            service: self.service.clone(),
            routes: observe.layer(routes.prepare()),
            locks: locks.map(|locks| observe.layer(locks)),
            tls,
            stopped,
        };
        transport.accept(listener, connections).await;
    }

    fn lock_calls(&self, admin_socket: Option<&AdminSocket>) -> LockServiceServer<LockApi> {
        let admin_socket = admin_socket.map(|socket| socket.path().to_owned());
        let locks = LockApi::new(self.service.clone(), Arc::clone(&self.telemetry), admin_socket);
        LockServiceServer::new(locks).max_decoding_message_size(self.service.config().limits.request_bytes_max)
    }

    /// Returns `AdminService`, and the other services of operators for the network and for the socket.
    fn operator_calls(
        &self,
        http: Option<&TcpListener>,
    ) -> Result<(AdminServiceServer<AdminApi>, [Routes; 2]), ServeError> {
        let (config, audit_log) = (self.service.config(), self.open_audit_log()?);
        let admin = Arc::new(AdminApi::new(
            self.service.clone(),
            Arc::clone(&self.telemetry),
            audit_log,
        ));
        let bytes_max = config.limits.request_bytes_max;
        let operators = [config.admin == AdminAccess::AllClients, true].map(|is_for_admins| {
            let (admin, monitoring) = (Arc::clone(&admin), http.and_then(|it| it.local_addr().ok()));
            let api = OperatorApi {
                admin,
                is_for_admins,
                monitoring,
            };
            let console = ConsoleServiceServer::new(api.clone()).max_decoding_message_size(bytes_max);
            let control =
                ControlServiceServer::new(api.clone()).max_decoding_message_size(bytes_max.max(POOL_REQUEST_BYTES_MAX));
            Routes::new(OperatorServiceServer::new(api).max_decoding_message_size(bytes_max))
                .add_service(control)
                .add_service(console)
        });
        Ok((
            AdminServiceServer::from_arc(admin).max_decoding_message_size(bytes_max),
            operators,
        ))
    }

    /// Returns the gRPC services for all clients: locks, operators, health and reflection.
    fn routes(
        &self,
        health: &HealthReporter,
        locks: LockServiceServer<LockApi>,
        operators: Routes,
    ) -> Result<Routes, ServeError> {
        let limits = &self.service.config().limits;
        let health = tonic_health::pb::health_server::HealthServer::new(
            tonic_health::server::HealthService::from_health_reporter(health.clone()),
        )
        .max_decoding_message_size(limits.request_bytes_max);
        let reflection = || {
            tonic_reflection::server::Builder::configure()
                .register_encoded_file_descriptor_set(ticketlock_proto::FILE_DESCRIPTOR_SET)
                .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
                // No .proto file imports the types of the error details.
                .register_encoded_file_descriptor_set(tonic_types::pb::FILE_DESCRIPTOR_SET)
        };
        let grpc = operators
            .add_service(locks)
            .add_service(health)
            .add_service(
                reflection()
                    .build_v1()?
                    .max_decoding_message_size(limits.request_bytes_max),
            )
            .add_service(
                reflection()
                    .build_v1alpha()?
                    .max_decoding_message_size(limits.request_bytes_max),
            );
        let http = http_api::router(grpc.clone())?;
        let all = grpc.into_axum_router().merge(http);
        Ok(Routes::from(all.fallback(http_api::unknown_path)))
    }

    /// Updates the health service and closes silent connections. Never ends.
    async fn run_background_tasks(&self, health: &HealthReporter, connections: &Connections) {
        let clock = self.service.clock();
        let health_checks = async {
            let mut last_reported = None;
            loop {
                // Only report changes, because clients that watch the health service receive each update.
                let is_ready = self.service.ready().is_ok();
                // A standby server is healthy, but does not serve requests for locks.
                let is_healthy = is_ready || matches!(self.service.role(), Some(Role::Standby { .. }));
                if last_reported.replace((is_healthy, is_ready)) != Some((is_healthy, is_ready)) {
                    set_health(health, is_healthy, is_ready).await;
                }
                clock.sleep(HEALTH_INTERVAL).await;
            }
        };
        let reload_access = async {
            if let Some(access) = &self.access {
                access.reload_changes(clock).await;
            }
        };
        let reload_certificate = async {
            if let Some(tls) = &self.tls {
                tls.reload_changes(clock).await;
            }
        };
        tokio::join!(
            health_checks,
            connections.close_silent(),
            reload_certificate,
            reload_access,
            self.maintain_statistics()
        );
    }

    /// Lets time pass for the statistics, and adds the history of the store whenever this server has become active. Never ends.
    async fn maintain_statistics(&self) {
        let (statistics, mut has_history) = (&self.telemetry.statistics, false);
        loop {
            self.telemetry.tick();
            has_history &= self.service.check_active().is_ok();
            if !has_history && let Ok(history) = self.service.history(None, "".into(), usize::MAX).await {
                history.iter().rev().for_each(|past| statistics.add(past));
                has_history = true;
            }
            self.service.clock().sleep(HEALTH_INTERVAL).await;
        }
    }

    /// Shuts down within the configured time. First, the service notifies all streams, and clients can still unlock. Then the
    /// server asks clients to close their connections, and at last it closes them itself.
    async fn shut_down(&self, health: &HealthReporter, stop: watch::Sender<bool>, connections: &Connections) {
        let clock = self.service.clock();
        let timeout = self.service.config().shutdown_timeout;
        let end = clock.now().after(timeout);
        set_health(health, false, false).await;
        self.service.shutdown(timeout - timeout / CLOSING_DIVISOR).await;
        stop.send_replace(true);
        // Order: do not wait longer than this for clients that keep their connection open (hyper #4170).
        let half = end.since(clock.now()) / 2;
        tokio::select! {
            biased;
            () = connections.until_all_closed() => return,
            () = clock.sleep(half) => {}
        }
        connections.close_all();
        tokio::select! {
            biased;
            () = connections.until_all_closed() => {}
            () = clock.sleep_until(end) => tracing::warn!("not all connections closed in time"),
        }
    }
}

/// Sets the health status of the server, and that of the service for locks.
async fn set_health(health: &HealthReporter, is_healthy: bool, accepts_locks: bool) {
    for (name, is_serving) in [
        ("", is_healthy),
        (AdminServiceServer::<AdminApi>::NAME, is_healthy),
        (LockServiceServer::<LockApi>::NAME, accepts_locks),
    ] {
        let status = if is_serving {
            ServingStatus::Serving
        } else {
            ServingStatus::NotServing
        };
        health.set_service_status(name, status).await;
    }
}
