//! Probes an endpoint with `GetServerInfo` to find the active server, and turns failures into actionable messages.

use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use ticketlock_proto::v1::lock_service_client::LockServiceClient;
use ticketlock_proto::{SEEKS_ACTIVE_HEADER, v1};
use tokio::time::timeout;
use tonic::metadata::MetadataValue;
use tonic::{Code, Request, Status};

use crate::error::Error;
use crate::net::channel::Channel;
use crate::net::connector::{HTTPS, KnownServer, root_cause};
use crate::net::lookups::{Addresses, Lookups};
use crate::net::options::TransportOptions;
use crate::net::proxy::ProxyRoute;
use crate::net::token::ReplacedToken;
use crate::net::token_function::TokenFunctionError;
use crate::net::version;

/// How long to wait for an endpoint or address before probing the next one in parallel.
pub(crate) const ASK_NEXT_AFTER: Duration = Duration::from_millis(300);
/// How long to wait for one route to an endpoint (proxy or direct) before probing the other in parallel.
pub(crate) const TRY_OTHER_ROUTE_AFTER: Duration = Duration::from_secs(1);

/// A successful probe: the server, a new connection to it, and its response.
pub(crate) struct Answer {
    pub server: KnownServer,
    pub channel: Channel,
    pub info: v1::GetServerInfoResponse,
}

/// The reason that an endpoint or one of its addresses cannot be used.
#[derive(PartialEq)]
pub(crate) struct Problem {
    pub message: String,
    /// True if a retry can help.
    pub is_retryable: bool,
}

impl Problem {
    pub(crate) fn retryable(message: String) -> Self {
        Self {
            message,
            is_retryable: true,
        }
    }

    /// Describes a probe that timed out, blaming DNS if the server's lookup is still pending.
    pub(crate) fn timeout(server: &KnownServer, lookups: &Lookups) -> Self {
        match server.name().and_then(|name| lookups.unfinished(name)) {
            Some(lookup) => Self::retryable(lookup.to_string()),
            None => Self::retryable("did not respond in time".to_owned()),
        }
    }

    fn join(problems: Vec<Self>, separator: &str) -> Self {
        let is_retryable = problems.iter().all(|problem| problem.is_retryable);
        let messages: Vec<String> = problems.into_iter().map(|problem| problem.message).collect();
        Self {
            message: messages.join(separator),
            is_retryable,
        }
    }
}

/// Probes an endpoint for the active server. If there is none, returns a standby's response.
///
/// If a proxy applies, this tries both the proxy and a direct connection, starting with the route in use. Only a
/// response from the server proves that a route works, because a proxy may accept the tunnel and then close it, or
/// intercept TLS.
pub(crate) async fn probe(
    server: &KnownServer,
    lookups: &Lookups,
    transport: &TransportOptions,
) -> Result<Answer, Problem> {
    let Some(other) = server.by_other_route() else {
        return probe_addresses(server, lookups, transport).await;
    };
    // With a short connect timeout, start the second route early enough for it to succeed.
    let stagger_delay = TRY_OTHER_ROUTE_AFTER.min(transport.connect_timeout / 2);
    // Finish before the caller's timeout. Otherwise, a firewall that drops the direct attempt would hide the proxy's
    // response.
    let first_limit = transport.connect_timeout - transport.connect_timeout / 10;
    let second_limit = match other.proxy() {
        // The direct route has worked before, so the server is probably restarting. An unresponsive proxy must not
        // delay the next attempt.
        Some(_) => stagger_delay,
        None => first_limit - stagger_delay,
    };
    let probes = vec![
        probe_route(server, lookups, transport, first_limit),
        probe_route(&other, lookups, transport, second_limit),
    ];
    let found = first_active(probes, stagger_delay, transport).await;
    found.map_err(|problems| Problem::join(problems, "; "))
}

/// Probes an endpoint over one route, proxy or direct, and prefixes any failure message with that route.
async fn probe_route(
    route: &KnownServer,
    lookups: &Lookups,
    transport: &TransportOptions,
    limit: Duration,
) -> Result<Answer, Problem> {
    let mut problem = match timeout(limit, probe_addresses(route, lookups, transport)).await {
        Ok(Ok(answer)) => return Ok(answer),
        Ok(Err(problem)) => problem,
        Err(_) => Problem::timeout(route, lookups),
    };
    let name = route
        .proxy()
        .map_or_else(|| "directly".to_owned(), ProxyRoute::describe);
    problem.message = format!("{name}: {}", problem.message);
    Err(problem)
}

/// Probes the addresses of an endpoint until it finds the active server. If there is none, returns a standby's
/// response.
pub(crate) async fn probe_addresses(
    server: &KnownServer,
    lookups: &Lookups,
    transport: &TransportOptions,
) -> Result<Answer, Problem> {
    let Some(name) = server.name() else {
        return probe_address(server.clone(), transport).await;
    };
    let (remembered, reason) = match lookups.addresses(name).await {
        Addresses::Fresh(addresses) => return probe_each(server.for_each_address(addresses), None, transport).await,
        Addresses::Remembered(addresses, reason) => (addresses, reason),
    };

    let store_id = transport.expected_store.get();
    if remembered.is_empty() || store_id.is_empty() {
        return Err(Problem::retryable(reason.to_string()));
    }
    let found = probe_each(server.for_each_address(remembered), Some(&store_id), transport).await;
    // Even a rejection is retryable here, because the cached address may now belong to a different server.
    found.map_err(|problem| Problem::retryable(format!("{reason}; at the cached address: {}", problem.message)))
}

/// Returns `server` with an address that is safe for a new connection: the current one if DNS still returns it, and
/// otherwise one that passes a probe.
pub(crate) async fn confirm_address(
    server: &KnownServer,
    transport: &TransportOptions,
) -> Result<KnownServer, Problem> {
    let lookups = Lookups::new(transport.resolver);
    if let (Some(name), Some(address)) = (server.name(), server.address())
        && let Addresses::Fresh(addresses) = lookups.addresses(name).await
        && addresses.contains(&address)
    {
        return Ok(server.clone());
    }
    Ok(probe_addresses(server, &lookups, transport).await?.server)
}

/// Probes a server at each of its addresses. If `store_id` is set, a response from a different store counts as a
/// failure, so that not even its redirect is followed.
async fn probe_each(
    addresses: Vec<KnownServer>,
    store_id: Option<&[u8]>,
    transport: &TransportOptions,
) -> Result<Answer, Problem> {
    let probes = addresses.into_iter().map(|server| async move {
        let answer = probe_address(server, transport).await?;
        if store_id.is_some_and(|id| id != answer.info.store_id) {
            return Err(Problem::retryable("the server uses a different store".to_owned()));
        }
        Ok(answer)
    });
    let found = first_active(probes.collect(), ASK_NEXT_AFTER, transport).await;
    found.map_err(|problems| Problem::join(problems, "; at another address: "))
}

/// Runs staggered probes until one finds the active server. The next probe starts when an earlier one finishes, or
/// after `stagger_delay`.
async fn first_active(
    probes: Vec<impl Future<Output = Result<Answer, Problem>>>,
    stagger_delay: Duration,
    transport: &TransportOptions,
) -> Result<Answer, Vec<Problem>> {
    let mut unstarted = probes.into_iter();
    let mut running = FuturesUnordered::new();
    let mut standby = None;
    let mut problems = Vec::new();
    loop {
        running.extend(unstarted.next());
        let limit = if standby.is_some() {
            ASK_NEXT_AFTER
        } else {
            stagger_delay
        };
        match timeout(limit, running.next()).await {
            Ok(Some(Ok(answer))) if answer.info.active || transport.accepts_standby => return Ok(answer),
            Ok(Some(Ok(answer))) => standby = Some(answer),
            Ok(Some(Err(problem))) if problems.contains(&problem) => {}
            Ok(Some(Err(problem))) => problems.push(problem),
            // After a timeout, keep waiting, unless all probes have started and a standby has answered.
            Err(_) if unstarted.len() > 0 || standby.is_none() => {}
            Ok(None) | Err(_) => return standby.ok_or(problems),
        }
    }
}

/// Opens a new connection, and verifies that it leads to a Ticketlock server.
async fn probe_address(server: KnownServer, transport: &TransportOptions) -> Result<Answer, Problem> {
    let connected = server.connect().await;
    let channel = connected.map_err(|error| Problem::retryable(root_cause(&error)))?;
    let channel = Channel::new(channel, transport);

    let mut request = Request::new(v1::GetServerInfoRequest {});
    // This client sends no lock calls to a standby, so only the header shows the standby that it is waiting. Operators
    // omit it, because their health checks must not be delayed or cause a failover.
    if !transport.accepts_standby && !transport.reads_as_operator {
        let value = MetadataValue::from_static("true");
        request.metadata_mut().insert(SEEKS_ACTIVE_HEADER, value);
    }

    let mut service = LockServiceClient::new(channel.clone());
    match service.get_server_info(request).await {
        Ok(info) => Ok(Answer {
            server,
            channel,
            info: info.into_inner(),
        }),
        Err(status) => Err(explain_failure(status, &server, transport)),
    }
}

/// Explains why `GetServerInfo` failed after the connection was established.
fn explain_failure(status: Status, server: &KnownServer, transport: &TransportOptions) -> Problem {
    // A status only has a source if the connection has failed or the client had no current token.
    let source = std::error::Error::source(&status);
    let has_responded = source.is_none();
    let lacks_token = source.is_some_and(|source| source.is::<TokenFunctionError>() || source.is::<ReplacedToken>());
    let is_unknown_call = status.code() == Code::Unimplemented;
    let error = Error::from(status);

    let message = if lacks_token || !error.reason().is_empty() {
        error.to_string()
    } else if is_unknown_call {
        format!(
            "either this endpoint is not a Ticketlock server, or a proxy cannot reach the server: {error}. \
             If it is a Ticketlock server older than {}, upgrade the server",
            version::OLDEST
        )
    } else if has_responded {
        format!("either this endpoint is not a Ticketlock server, or a proxy cannot reach the server: {error}")
    } else if !server.url.starts_with(HTTPS) {
        format!(
            "either this endpoint is not a Ticketlock server, or the server or a proxy closed the connection: {error}. \
             Check the port (8476 by default). If you use a proxy, check that it can reach the server. \
             If the server uses TLS, use an https:// endpoint. \
             For the CLI on the server's host, set TICKETLOCK_CONFIG to the client.toml from `ticketlock init`"
        )
    } else if let Some(problem) = transport.tls.find_expired() {
        format!("{error}. {problem}")
    } else if transport.tls.has_certificate() {
        // A server that rejects the certificate usually closes the connection without giving a reason.
        format!("{error}. If the server uses mutual TLS, search its log for \"client certificate rejected\"")
    } else {
        format!(
            "{error}. The server may require a client certificate; search its log for \"client certificate rejected\""
        )
    };
    Problem {
        message,
        is_retryable: error.is_retryable(),
    }
}
