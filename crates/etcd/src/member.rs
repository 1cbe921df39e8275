//! The connection for one configured endpoint, and its replacement when it stops responding.
//!
//! A DNS name or a load balancer can hide several members behind one endpoint. A hung or partitioned member keeps its
//! connections open, so only a new connection can reach the others. See `design/hedged-etcd-requests.md`.

use std::error::Error as _;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use http::uri::PathAndQuery;
use tokio::sync::Semaphore;
use tokio::time::{sleep, timeout};
use tonic::Code;
use tonic::client::Grpc;
use tonic::transport::Channel;
use tonic_prost::ProstCodec;

use crate::cluster::{Cluster, with_token};
use crate::messages::{Empty, RangeRequest};
use crate::route::{Connection, Rotation, Route};
use crate::target::{NEXT_ADDRESS_DELAY, Target};

/// The maximum number of additional connections for one endpoint.
const CANDIDATES_MAX: usize = 3;
/// How long the current connection has to respond before the first additional one is opened.
const HEAD_START: Duration = Duration::from_millis(50);
/// The delay before a probe is repeated, for example during a leader election.
const PROBE_RETRY_DELAY: Duration = Duration::from_millis(50);
/// The key that `etcdctl endpoint health` reads.
const HEALTH_KEY: &str = "health";

#[derive(Clone)]
pub(crate) struct Member {
    route: Arc<Route>,
    connection: Arc<Mutex<Connection>>,
    /// A single permit, held by the running search for a replacement connection.
    search: Arc<Semaphore>,
}

impl Member {
    /// Creates a member that connects on first use. If `address` is set, its hostname is not resolved.
    pub(crate) fn new(target: Arc<Target>, address: Option<IpAddr>, cluster: &Arc<Cluster>) -> Self {
        let route = Arc::new(Route::new(target, address, cluster));
        Self {
            connection: Arc::new(Mutex::new(route.connect_lazily())),
            route,
            search: Arc::new(Semaphore::new(1)),
        }
    }

    /// Returns the channel. Replaces it first if it uses a remembered address that DNS no longer returns.
    pub(crate) fn channel(&self) -> Channel {
        let mut connection = self.connection();
        if connection.is_outdated() {
            *connection = self.route.connect_lazily();
        }
        connection.channel.clone()
    }

    /// Returns the likely cause of a connection that the member has just closed.
    pub(crate) fn close_hint(&self) -> Option<&'static str> {
        *self.route.target.observations.close_hint()
    }

    /// Returns true if a slow lookup has delayed a connection since the last call.
    pub(crate) fn take_delay(&self) -> bool {
        self.route.take_delay()
    }

    /// Looks for a better connection in the background, unless a search is running. Requests keep using the current
    /// connection until an additional one has responded.
    pub(crate) fn replace_if_unresponsive(&self) {
        let Ok(permit) = Arc::clone(&self.search).try_acquire_owned() else {
            return;
        };
        let member = self.clone();
        tokio::spawn(async move {
            if let Some(replacement) = member.find_replacement().await {
                *member.connection() = replacement;
                member.route.cluster.replaced.notify_waiters();
            }
            drop(permit);
        });
    }

    /// Probes the current connection, and additional ones to the next addresses. Returns the first that responds, or
    /// `None` if that is the current one, as it usually is when the cluster is merely slow.
    async fn find_replacement(&self) -> Option<Connection> {
        let current = self.connection().clone();
        let after = current.address();
        let mut candidates = FuturesUnordered::new();
        let mut delay = HEAD_START;
        for skipped in 0..CANDIDATES_MAX {
            candidates.push(self.try_candidate(delay, Rotation { after, skipped }));
            delay += NEXT_ADDRESS_DELAY;
        }

        let first_to_respond = async {
            loop {
                if let Some(candidate) = candidates.next().await? {
                    return Some(candidate);
                }
            }
        };
        tokio::select! {
            biased;
            true = self.probe(&current) => None,
            replacement = first_to_respond => replacement,
        }
    }

    /// Opens an additional connection after `delay`, and returns it if it responds in time.
    async fn try_candidate(&self, delay: Duration, rotation: Rotation) -> Option<Connection> {
        sleep(delay).await;
        let attempt = async {
            let candidate = self.route.connect(rotation).await?;
            self.probe(&candidate).await.then_some(candidate)
        };
        timeout(self.route.cluster.response_timeout, attempt).await.ok()?
    }

    /// Returns true once a linearizable read shows that the member has a quorum, or false if the connection fails. It
    /// needs no permission and no login, because etcd checks the user only after it has confirmed the quorum.
    async fn probe(&self, connection: &Connection) -> bool {
        let cluster = &self.route.cluster;
        let key = cluster.store.as_ref().map_or(HEALTH_KEY, |store| &store.request);
        let read = RangeRequest {
            key: key.into(),
            ..RangeRequest::default()
        };
        let denials = [Code::PermissionDenied, Code::Unauthenticated, Code::InvalidArgument];

        let mut grpc = Grpc::new(connection.channel.clone());
        while grpc.ready().await.is_ok() {
            let request = with_token(read.clone(), cluster.token());
            let path = PathAndQuery::from_static("/etcdserverpb.KV/Range");
            let codec = ProstCodec::<RangeRequest, Empty>::default();
            match grpc.unary(request, path, codec).await {
                Ok(_) => return true,
                Err(status) if denials.contains(&status.code()) => return true,
                Err(status) if status.source().is_some() => return false,
                Err(_) => sleep(PROBE_RETRY_DELAY).await,
            }
        }
        false
    }

    fn connection(&self) -> MutexGuard<'_, Connection> {
        self.connection.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
