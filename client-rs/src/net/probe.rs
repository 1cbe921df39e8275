//! Asks an endpoint for information about its server, and explains why that has failed.

use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use ticketlock_proto::v1;
use ticketlock_proto::v1::lock_service_client::LockServiceClient;
use tokio::time::timeout;
use tonic::{Code, Request, Response, Status};

use crate::error::Error;
use crate::net::channel::Channel;
use crate::net::connector::{HTTPS, KnownServer, root_cause};
use crate::net::lookups::{Addresses, Lookups};
use crate::net::options::TransportOptions;
use crate::net::proxy::ProxyRoute;
use crate::net::token_function::TokenFunctionError;

/// If an endpoint or an address has not answered within this time, the next one is asked, too.
pub(crate) const ASK_NEXT_AFTER: Duration = Duration::from_millis(300);
/// The same for the two ways to an endpoint, with and without the proxy.
pub(crate) const TRY_OTHER_WAY_AFTER: Duration = Duration::from_secs(1);

/// A server that has answered, with a new connection to it.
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

    /// The server has not answered in time.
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

/// Looks for the active server at an endpoint. Otherwise, returns the answer of a standby.
///
/// If a proxy applies, this tries the ways with and without it, beginning with the one in use. Only the answer of a
/// server proves a way, because a proxy can also accept a tunnel and then close it, or inspect TLS.
pub(crate) async fn probe(
    server: &KnownServer,
    lookups: &Lookups,
    transport: &TransportOptions,
) -> Result<Answer, Problem> {
    let Some(other) = server.by_other_way() else {
        return probe_addresses(server, lookups, transport).await;
    };
    // The second way needs a part of a short connect timeout.
    let patience = TRY_OTHER_WAY_AFTER.min(transport.connect_timeout / 2);
    // End before the caller's timeout. Otherwise, a firewall that drops the direct attempt would hide the answer of the
    // proxy.
    let first_limit = transport.connect_timeout - transport.connect_timeout / 10;
    let second_limit = match other.proxy() {
        // The direct way has worked before, so the server is probably restarting. A silent proxy must not delay the
        // next attempt.
        Some(_) => patience,
        None => first_limit - patience,
    };
    let probes = vec![
        probe_way(server, lookups, transport, first_limit),
        probe_way(&other, lookups, transport, second_limit),
    ];
    let found = first_active(probes, patience, transport).await;
    found.map_err(|problems| Problem::join(problems, "; "))
}

/// Asks an endpoint either through the proxy or directly. A problem names the way.
async fn probe_way(
    way: &KnownServer,
    lookups: &Lookups,
    transport: &TransportOptions,
    limit: Duration,
) -> Result<Answer, Problem> {
    let mut problem = match timeout(limit, probe_addresses(way, lookups, transport)).await {
        Ok(Ok(answer)) => return Ok(answer),
        Ok(Err(problem)) => problem,
        Err(_) => Problem::timeout(way, lookups),
    };
    let name = way.proxy().map_or_else(|| "directly".to_owned(), ProxyRoute::describe);
    problem.message = format!("{name}: {}", problem.message);
    Err(problem)
}

/// Asks the addresses of an endpoint until one belongs to the active server. Otherwise, returns the answer of a
/// standby.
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
    // Even a refusal is temporary, because it can come from another server.
    found.map_err(|problem| Problem::retryable(format!("{reason}; at the cached address: {}", problem.message)))
}

/// Returns the server with an address that a further connection may use.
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

/// Asks a server at each of its addresses. With `store_id`, an answer from another store is a failure, so that not even
/// its referral is followed.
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

/// Runs the probes until one finds the active server. The next one starts when an earlier one ends, or after
/// `patience`.
async fn first_active(
    probes: Vec<impl Future<Output = Result<Answer, Problem>>>,
    patience: Duration,
    transport: &TransportOptions,
) -> Result<Answer, Vec<Problem>> {
    let mut unstarted = probes.into_iter();
    let mut running = FuturesUnordered::new();
    let mut standby = None;
    let mut problems = Vec::new();
    loop {
        running.extend(unstarted.next());
        let limit = if standby.is_some() { ASK_NEXT_AFTER } else { patience };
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

/// Opens a new connection, and proves that it leads to a Ticketlock server.
async fn probe_address(server: KnownServer, transport: &TransportOptions) -> Result<Answer, Problem> {
    let connected = server.connect().await;
    let channel = connected.map_err(|error| Problem::retryable(root_cause(&error)))?;
    let channel = Channel::new(channel, transport);

    match server_info(channel.clone(), Request::new(v1::GetServerInfoRequest {})).await {
        Ok(info) => Ok(Answer {
            server,
            channel,
            info: info.into_inner(),
        }),
        Err(status) => Err(explain_failure(status, &server, transport)),
    }
}

/// Describes why a server that has accepted the connection did not return its information.
fn explain_failure(status: Status, server: &KnownServer, transport: &TransportOptions) -> Problem {
    // A status only has a source if the connection or the token function has failed.
    let source = std::error::Error::source(&status);
    let has_responded = source.is_none();
    let lacks_token = source.is_some_and(|source| source.is::<TokenFunctionError>());
    let error = Error::from(status);

    let message = if lacks_token || !error.reason().is_empty() {
        error.to_string()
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
        // Usually, the connection is closed without a reason.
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

/// Calls `GetServerInfo`, which version 0.1 has in another service.
pub(crate) async fn server_info(
    channel: Channel,
    request: Request<v1::GetServerInfoRequest>,
) -> Result<Response<v1::GetServerInfoResponse>, Status> {
    match LockServiceClient::new(channel.clone()).get_server_info(request).await {
        Err(status) if status.code() == Code::Unimplemented => {
            let request = Request::new(v1::GetServerInfoRequest {});
            let answer = channel
                .unary("/ticketlock.v1.AdminService/GetServerInfo", request)
                .await;
            // That version has no standby servers.
            Ok(answer?.map(|info| v1::GetServerInfoResponse { active: true, ..info }))
        }
        answer => answer,
    }
}
