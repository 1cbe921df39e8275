//! Runs the server: listens for connections, serves the API, and shuts down within a time limit.

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use ticketlock_core::control::POOL_TEXT_BYTES_MAX;
use ticketlock_proto::v1::admin_service_server::AdminServiceServer;
use ticketlock_proto::v1::console_service_server::ConsoleServiceServer;
use ticketlock_proto::v1::control_service_server::ControlServiceServer;
use ticketlock_proto::v1::lock_service_server::LockServiceServer;
use ticketlock_proto::v1::operator_service_server::OperatorServiceServer;
use tokio::net::TcpListener;
use tonic::service::Routes;
use tonic_health::pb::health_server::HealthServer;
use tower::Layer as _;

use super::health::HealthApi;
use super::locks::api::LockApi;
use super::middleware::ObserveLayer;
use super::net::admin_socket::AdminSocket;
use super::net::connection::{Connections, Listen};
use super::net::local_hosts::LocalHosts;
use super::net::tls::Tls;
use super::operators::admin::AdminApi;
use super::operators::audit::AuditLog;
use super::operators::operator::OperatorApi;
use super::reload::Reloader;
use super::serve_error::ServeError;
use super::transport::Transport;
use crate::access::{Access, digest, stored};
use crate::config::{AdminAccess, KEEPALIVE_INTERVAL, ServerConfig};
use crate::http_api;
use crate::monitoring::HttpServer;
use crate::service::{Clock, IdSource, Service};
use crate::status::ApiError;
use crate::store::maintenance::MaintenanceTask;
use crate::store::{BoxFuture, Store};
use crate::sync::watch;
use crate::telemetry::Telemetry;
use crate::telemetry::warning_log::WarningLog;

/// How often the server polls its health, warnings and access rules for changes.
const HEALTH_INTERVAL: Duration = Duration::from_millis(500);
/// The last 1/`CLOSING_DIVISOR` of the shutdown timeout is reserved for closing connections.
const CLOSING_DIVISOR: u32 = 5;
/// The `LockService` RPCs that the admin socket serves: all read-only ones. Operators use `GetServerInfo` to check that
/// the socket belongs to the intended server.
const SOCKET_QUERIES: [&str; 7] = [
    "GetServerInfo",
    "GetLock",
    "ListLocks",
    "WatchLocks",
    "ExplainWait",
    "GetHistory",
    "CheckToken",
];
/// Bound: the size of a request that lists the members of a pool.
const POOL_REQUEST_BYTES_MAX: usize = POOL_TEXT_BYTES_MAX + 64 * 1024;

/// A server that has acquired its shards, but does not listen yet.
pub struct Server {
    service: Service,
    telemetry: Arc<Telemetry>,
    tls: Option<Arc<Tls>>,
    access: Option<Arc<Access>>,
}

/// What the clients of one listener can call, and how they are authenticated.
struct ListenerSetup {
    routes: Routes,
    /// `LockService`, if this listener serves all of it.
    locks: Option<LockServiceServer<LockApi>>,
    /// Set if nothing else keeps web pages from using this listener.
    local_hosts: Option<LocalHosts>,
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
        // Boxed for the same reason as in `run_boxed`.
        Box::pin(Self::start_unboxed(store, config, ids))
    }

    async fn start_unboxed(store: Arc<dyn Store>, config: ServerConfig, ids: IdSource) -> Result<Self, ServeError> {
        let tls = config.tls.clone().map(Tls::load).transpose().map_err(ServeError::Tls)?;
        let access = config
            .access
            .as_deref()
            .map(Access::load)
            .transpose()
            .map_err(ServeError::Access)?
            .map(Arc::new);

        let clock = Clock::new();
        let telemetry = Telemetry::new(clock, &config);
        if let Some(access) = access.clone() {
            // Order: the prefixes must be known before a takeover recovers the failed runs.
            let telemetry = Arc::clone(&telemetry);
            telemetry.follow_access(&access);
            store.info().settings.share_keys(access.clone());
            store.info().settings.follow_access(move |stored| {
                access.set_stored(stored);
                telemetry.follow_access(&access);
            });
        }
        let observer = Arc::clone(&telemetry);
        let started = Service::start(store, Arc::new(config), clock, ids, observer).await;
        let service = started.map_err(|error| ApiError::from(&error))?;
        service.set_certificate_expiry(tls.as_ref().and_then(Tls::expiry));

        let totals = service.totals();
        let holders: u64 = totals.iter().map(|shard| shard.holders).sum();
        let waiters: u64 = totals.iter().map(|shard| shard.waiters).sum();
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
            access,
        })
    }

    /// Returns the service that this server exposes.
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
            telemetry: Arc::clone(&self.telemetry),
            tls: self.tls.clone(),
            access: self.access.clone(),
        }
    }

    /// Serves until `shutdown` completes or an operator calls `Drain`, and then shuts down. This takes at most the
    /// configured time, whatever clients do.
    pub fn run(
        self,
        listener: impl Listen,
        http: Option<TcpListener>,
        shutdown: impl Future<Output = ()> + Send + 'static,
    ) -> BoxFuture<'static, Result<(), ServeError>> {
        self.run_boxed(Box::new(listener), Vec::from_iter(http), Box::pin(shutdown))
    }

    /// Like [`run`](Self::run), but with any number of HTTP listeners. The web UI shows the address of the last one.
    ///
    /// Neither generic nor `async`, so that the server's future is compiled once in this library, and not again in each
    /// program that uses it.
    pub fn run_boxed(
        self,
        listener: Box<dyn Listen>,
        http: Vec<TcpListener>,
        shutdown: BoxFuture<'static, ()>,
    ) -> BoxFuture<'static, Result<(), ServeError>> {
        Box::pin(self.run_until(listener, http, shutdown))
    }

    /// Opens the admin socket, serves all listeners until the server is asked to stop, and then shuts down.
    async fn run_until(
        self,
        listener: Box<dyn Listen>,
        http: Vec<TcpListener>,
        shutdown: BoxFuture<'static, ()>,
    ) -> Result<(), ServeError> {
        let config = self.service.config();
        let clock = self.service.clock();
        self.log_address(&*listener);
        // HTTP/1.1 has no pings, so only TCP can notice that a holder of server-sent events is unreachable.
        let silence_max = config.keepalive_interval.saturating_add(config.keepalive_timeout);
        if let Err(error) = listener.set_ack_timeout(silence_max) {
            tracing::warn!(%error, "failed to set TCP_USER_TIMEOUT; unreachable HTTP/1.1 clients keep their locks longer");
        }
        let api_port = listener.local_addr().map_or(0, |address| address.port());
        let connections = Connections::new(
            config.limits.connections_max,
            config.keepalive_timeout,
            clock,
            Arc::clone(&self.telemetry),
        );
        let health = Arc::new(HealthApi::new(self.service.clone(), Arc::clone(&self.telemetry)));
        let audit_log = self.open_audit_log()?;
        let admin_api = Arc::new(AdminApi::new(
            self.service.clone(),
            Arc::clone(&self.telemetry),
            audit_log,
            self.access.clone(),
        ));
        let network_operators = OperatorApi {
            admin: Arc::clone(&admin_api),
            is_for_admins: config.admin == AdminAccess::AllClients,
            monitoring: http.last().and_then(|listener| listener.local_addr().ok()),
        };
        let local_operators = OperatorApi {
            is_for_admins: true,
            ..network_operators.clone()
        };
        let admin = AdminServiceServer::from_arc(Arc::clone(&admin_api))
            .max_decoding_message_size(config.limits.request_bytes_max.max(stored::BYTES_MAX));
        let admin_socket = self.open_admin_socket(&*listener);
        let locks = self.lock_calls(admin_socket.as_ref());
        let mut routes = self.routes(&health, locks.clone(), self.operator_routes(network_operators))?;
        if config.admin == AdminAccess::AllClients {
            routes = routes.add_service(admin.clone());
        }
        let admin_routes = self.operator_routes(local_operators).add_service(admin);
        let socket_routes = with_queries(admin_routes.add_service(self.health_calls(&health)), &locks);

        let (stop, stopped) = watch::channel(false);
        let serving_admins = async {
            let Some(socket) = admin_socket else { return };
            let setup = ListenerSetup {
                routes: socket_routes,
                locks: None,
                local_hosts: None,
                tls: None,
                access: None,
            };
            self.serve(Box::new(socket), setup, &connections, stopped.clone()).await;
        };
        let setup = ListenerSetup {
            routes,
            locks: Some(locks),
            local_hosts: self.local_hosts(&*listener),
            tls: self.tls.clone(),
            access: self.access.clone(),
        };
        let serving_clients = self.serve(listener, setup, &connections, stopped.clone());
        let mut serving = std::pin::pin!(async { tokio::join!(serving_clients, serving_admins) });
        // Keep the monitoring server running during shutdown, so that `/readyz` can report why the server is not ready.
        let _monitoring = if http.is_empty() {
            None
        } else {
            Some(self.start_monitoring(http, api_port)?)
        };
        let mut background_tasks =
            std::pin::pin!(self.run_background_tasks(&health, &connections, &admin_api.audit_log));
        let mut signal = shutdown.map(|()| self.service.note_stop_signal()).fuse();
        tokio::select! {
            biased;
            () = &mut signal => {}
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
            _ = async { tokio::join!(&mut serving, &mut background_tasks, &mut signal) } => {}
        }
        self.telemetry.flush_log();
        tracing::info!("stopped");
        Ok(())
    }

    /// Starts the HTTP server for metrics and health checks. It redirects all other requests to `api_port`.
    fn start_monitoring(&self, listeners: Vec<TcpListener>, api_port: u16) -> Result<HttpServer, ServeError> {
        let has_tls = self.tls.is_some();
        let telemetry = Arc::clone(&self.telemetry);
        HttpServer::start(listeners, self.service.clone(), telemetry, (has_tls, api_port)).map_err(ServeError::Http)
    }

    /// Logs where the server listens, and warns if other machines can use it without authentication.
    fn log_address(&self, listener: &dyn Listen) {
        let Ok(address) = listener.local_addr() else { return };
        let store = self.service.store();
        let tls = &self.service.config().tls;
        let partition = store.info().partition().map(|partition| partition.name());
        tracing::info!(%address, store = store.info().name, partition, durability = store.status().durability, "serving");
        let has_client_certificates = tls.as_ref().is_some_and(|tls| tls.client_ca.is_some());
        if !address.ip().is_loopback() && !has_client_certificates && self.access.is_none() {
            tracing::warn!(
                %address,
                "authentication is disabled: anyone who can reach this address can acquire and release locks"
            );
        }
    }

    /// Returns the allowed `Host` names if the server relies on loopback alone to keep others out.
    fn local_hosts(&self, listener: &dyn Listen) -> Option<LocalHosts> {
        let is_unprotected = self.tls.is_none() && self.access.is_none() && listener.has_loopback_address();
        is_unprotected.then(|| LocalHosts::new(self.service.config().page_url.as_deref()))
    }

    fn open_audit_log(&self) -> Result<AuditLog, ServeError> {
        let path = self.service.config().audit_log.as_deref();
        AuditLog::open(path).map_err(|error| ServeError::AuditLog {
            path: path.map(|path| path.display().to_string()).unwrap_or_default(),
            error,
        })
    }

    /// Opens the admin socket. The server is still useful without it, so a failure only logs a warning.
    fn open_admin_socket(&self, listener: &dyn Listen) -> Option<AdminSocket> {
        let path = match &self.service.config().admin {
            AdminAccess::AllClients => return None,
            AdminAccess::Socket(path) => Ok(path.clone()),
            AdminAccess::UserSocket => listener
                .local_addr()
                .and_then(|address| AdminSocket::default_path(address.port())),
        };
        let name = path.as_ref().map(|path| path.display().to_string()).unwrap_or_default();
        match path.and_then(|path| AdminSocket::bind_unused(&path)) {
            Ok(socket) => Some(socket),
            Err(error) => {
                tracing::warn!(
                    %error,
                    path = name,
                    "failed to create the admin socket; operator commands that need it are unavailable"
                );
                None
            }
        }
    }

    /// Serves the connections of one listener until `stopped` is true.
    async fn serve(
        &self,
        listener: Box<dyn Listen>,
        setup: ListenerSetup,
        connections: &Arc<Connections>,
        stopped: watch::Receiver<bool>,
    ) {
        let observe = ObserveLayer::new(self.service.clone(), Arc::clone(&self.telemetry), setup.access);
        let observe = observe.with_local_hosts(setup.local_hosts);
        let transport = Transport {
            service: self.service.clone(),
            routes: observe.layer(setup.routes.prepare()),
            locks: setup.locks.map(|locks| observe.layer(locks)),
            tls: setup.tls,
            stopped,
        };
        transport.accept(listener, connections).await;
    }

    fn lock_calls(&self, admin_socket: Option<&AdminSocket>) -> LockServiceServer<LockApi> {
        let admin_socket = admin_socket.map(|socket| socket.path().to_owned());
        let locks = LockApi::new(self.service.clone(), Arc::clone(&self.telemetry), admin_socket);
        LockServiceServer::new(locks).max_decoding_message_size(self.service.config().limits.request_bytes_max)
    }

    fn health_calls(&self, health: &Arc<HealthApi>) -> HealthServer<HealthApi> {
        let bytes_max = self.service.config().limits.request_bytes_max;
        HealthServer::from_arc(Arc::clone(health)).max_decoding_message_size(bytes_max)
    }

    /// Returns `OperatorService`, `ControlService` and `ConsoleService` for one listener.
    fn operator_routes(&self, api: OperatorApi) -> Routes {
        let bytes_max = self.service.config().limits.request_bytes_max;
        let control_bytes_max = bytes_max.max(POOL_REQUEST_BYTES_MAX);
        let console = ConsoleServiceServer::new(api.clone()).max_decoding_message_size(bytes_max);
        let control = ControlServiceServer::new(api.clone()).max_decoding_message_size(control_bytes_max);
        let operator = OperatorServiceServer::new(api).max_decoding_message_size(bytes_max);
        Routes::new(operator).add_service(control).add_service(console)
    }

    /// Returns the routes for all clients: the gRPC services for locks, operators, health and reflection, and the HTTP
    /// API.
    fn routes(
        &self,
        health: &Arc<HealthApi>,
        locks: LockServiceServer<LockApi>,
        operators: Routes,
    ) -> Result<Routes, ServeError> {
        let bytes_max = self.service.config().limits.request_bytes_max;
        let reflection = || {
            tonic_reflection::server::Builder::configure()
                .register_encoded_file_descriptor_set(ticketlock_proto::FILE_DESCRIPTOR_SET)
                .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
                // Register the error detail types explicitly, because none of our .proto files imports them.
                .register_encoded_file_descriptor_set(tonic_types::pb::FILE_DESCRIPTOR_SET)
        };
        let reflection_v1 = reflection().build_v1()?.max_decoding_message_size(bytes_max);
        let reflection_v1alpha = reflection().build_v1alpha()?.max_decoding_message_size(bytes_max);

        let grpc = operators
            .add_service(locks)
            .add_service(self.health_calls(health))
            .add_service(reflection_v1)
            .add_service(reflection_v1alpha);
        let http = http_api::router(grpc.clone())?;
        let all = grpc.into_axum_router().merge(http);
        Ok(Routes::from(all.fallback(http_api::unknown_path)))
    }

    /// Updates the health service and the statistics, closes silent connections, and reloads changed files. Never ends.
    async fn run_background_tasks(&self, health: &HealthApi, connections: &Connections, audit_log: &Arc<AuditLog>) {
        let clock = self.service.clock();
        let health_checks = async {
            loop {
                health.update().await;
                clock.sleep(HEALTH_INTERVAL).await;
            }
        };

        let reload_access = async {
            if let Some(access) = &self.access {
                tokio::join!(access.reload_changes(clock), access.refresh_keys(clock));
            }
        };
        let report_access = async {
            let store = self.service.store();
            let Some(access) = &self.access else {
                return store.info().settings.set_access_digest(digest::UNRESTRICTED);
            };
            // Poll, because either a file change or a reload signal can replace the rules.
            loop {
                self.telemetry.follow_access(access);
                // The rules of a standby are incomplete until it has read the store.
                if store.info().settings.access().is_some() {
                    store.info().settings.set_access_digest(access.digest());
                }
                clock.sleep(HEALTH_INTERVAL).await;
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
            self.report_sessions(connections),
            reload_certificate,
            reload_access,
            report_access,
            self.check_audit_log(audit_log),
            self.follow_warnings(),
            self.maintain_statistics()
        );
    }

    /// Counts an idle session as a client for as long as its connection answers pings. Runs forever if the store is
    /// shared.
    ///
    /// Counting a dead session until its keepalive timeout would delay a failover beyond what a default lease survives.
    /// Unlike the holder of a `Lock` stream, a session's client tracks its leases itself.
    async fn report_sessions(&self, connections: &Connections) {
        // A live client stays silent for longer if the server pings less often than by default.
        let excused = self
            .service
            .config()
            .keepalive_interval
            .saturating_sub(KEEPALIVE_INTERVAL);
        while let Some(failover) = self.service.failover() {
            if let Some(silence) = connections.session_silence() {
                failover.note_served(silence.saturating_sub(excused));
            }
            self.service.clock().sleep(HEALTH_INTERVAL).await;
        }
    }

    /// Raises a health warning while the audit log file is not writable. Runs forever if such a file is configured.
    async fn check_audit_log(&self, audit_log: &Arc<AuditLog>) {
        while self.service.config().audit_log.is_some() {
            // This task also accepts connections, so a stalled file system must not block it.
            let audit_log = Arc::clone(audit_log);
            if let Ok(result) = tokio::task::spawn_blocking(move || audit_log.check()).await {
                self.service.maintenance().record(MaintenanceTask::AuditLog, result);
            }
            self.service.clock().sleep(HEALTH_INTERVAL).await;
        }
    }

    /// Passes the certificate's expiry and any reload errors to the service, and logs when its warnings change. Never
    /// returns.
    async fn follow_warnings(&self) {
        let mut log = WarningLog::default();
        loop {
            let expiry = self.tls.as_deref().and_then(Tls::expiry);
            self.service.set_certificate_expiry(expiry);
            let problem = self.tls.as_deref().and_then(Tls::reload_problem);
            self.service.set_reload_problem("certificate", problem);
            let problem = self.access.as_deref().and_then(Access::reload_problem);
            self.service.set_reload_problem("access file", problem);
            let keys = self.access.as_deref().map_or(Ok(()), Access::check_keys);
            self.service.maintenance().record(MaintenanceTask::IssuerKeys, keys);

            let tokens = self.access.as_deref().map(Access::expiring_tokens).unwrap_or_default();
            self.service.set_token_expiry(tokens.first().map(|token| token.expires));
            log.update_tokens(tokens);
            log.update(&self.service);
            self.service.clock().sleep(HEALTH_INTERVAL).await;
        }
    }

    /// Drives `Telemetry::tick`, and loads the store's history into the statistics each time this server becomes
    /// active. Never returns.
    async fn maintain_statistics(&self) {
        let mut has_history = false;
        loop {
            self.telemetry.tick();
            if self.service.require_active().is_err() {
                has_history = false;
            }
            if !has_history && let Ok(history) = self.service.recent_ends(None, "".into(), usize::MAX).await {
                for past in history.iter().rev() {
                    self.telemetry.statistics.add(past);
                }
                has_history = true;
            }
            self.service.clock().sleep(HEALTH_INTERVAL).await;
        }
    }

    /// Shuts down within the configured time. First, the service notifies all streams, and clients can still unlock.
    /// Then the server asks clients to close their connections, and at last it closes them itself.
    async fn shut_down(&self, health: &HealthApi, stop: watch::Sender<bool>, connections: &Connections) {
        let clock = self.service.clock();
        let timeout = self.service.config().shutdown_timeout;
        let end = clock.now().after(timeout);
        let draining = self.service.shutdown(timeout - timeout / CLOSING_DIVISOR);
        // Order: poll `draining` first, so that the health update already sees the service as shutting down.
        tokio::join!(biased; draining, health.update());
        stop.send_replace(true);

        // Order: wait at most half of the remaining time, because clients may keep their connections open
        // (hyper #4170).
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
            () = clock.sleep_until(end) => tracing::warn!("timed out waiting for connections to close during shutdown"),
        }
    }
}

fn with_queries(routes: Routes, locks: &LockServiceServer<LockApi>) -> Routes {
    let mut router = routes.into_axum_router();
    for call in SOCKET_QUERIES {
        router = router.route_service(&format!("/ticketlock.v1.LockService/{call}"), locks.clone());
    }
    Routes::from(router)
}
