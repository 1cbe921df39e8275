//! Asks an endpoint for information about its server, and explains why that has failed.

use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use ticketlock_proto::v1;
use ticketlock_proto::v1::lock_service_client::LockServiceClient;
use tokio::time::timeout;
use tonic::{Code, Request, Response, Status};

use crate::channel::Channel;
use crate::connector::{HTTPS, KnownServer, TransportOptions, root_cause};
use crate::error::Error;
use crate::token::TokenFunctionError;

/// If an endpoint or an address has not answered within this time, the next one is asked, too.
pub(crate) const ASK_NEXT_AFTER: Duration = Duration::from_millis(300);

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
}

/// Asks the addresses of an endpoint until one belongs to the active server. Otherwise, returns the answer of a standby.
pub(crate) async fn probe(server: &KnownServer, transport: &TransportOptions) -> Result<Answer, Problem> {
    let mut is_unresolved = server.begins_with_proxy();
    let mut unasked = server.for_each_address(transport.resolve).await.into_iter();
    let mut probes = FuturesUnordered::new();
    let mut standby = None;
    let mut problems: Vec<Problem> = Vec::new();
    loop {
        if is_unresolved && !server.begins_with_proxy() {
            // The direct way has worked, but may have led to a standby, or to a server that hangs.
            is_unresolved = false;
            let mut addresses = server.for_each_address(transport.resolve).await;
            addresses.retain(|server| server.address().is_some());
            unasked = addresses.into_iter();
        }
        if let Some(server) = unasked.next() {
            probes.push(probe_address(server, transport));
        }
        match timeout(ASK_NEXT_AFTER, probes.next()).await {
            Ok(Some(Ok(answer))) if answer.info.active || transport.accepts_standby => return Ok(answer),
            Ok(Some(Ok(answer))) => standby = Some(answer),
            Ok(Some(Err(problem))) if problems.contains(&problem) => {}
            Ok(Some(Err(problem))) => problems.push(problem),
            // After a timeout, keep waiting, unless all addresses were asked and a standby has answered.
            Err(_) if unasked.len() > 0 || standby.is_none() => {}
            Ok(None) | Err(_) => break,
        }
    }
    if let Some(standby) = standby {
        return Ok(standby);
    }
    let is_retryable = problems.iter().all(|problem| problem.is_retryable);
    let messages: Vec<String> = problems.into_iter().map(|problem| problem.message).collect();
    Err(Problem {
        message: messages.join("; at another address: "),
        is_retryable,
    })
}

/// Opens a new connection, and proves that it leads to a Ticketlock server.
async fn probe_address(server: KnownServer, transport: &TransportOptions) -> Result<Answer, Problem> {
    let connected = server.connect().await;
    let channel = connected.map_err(|error| Problem::retryable(root_cause(&error)))?;
    let channel = Channel::new(channel, transport);
    let status = match server_info(channel.clone(), Request::new(v1::GetServerInfoRequest {})).await {
        Ok(info) => {
            return Ok(Answer {
                server,
                channel,
                info: info.into_inner(),
            });
        }
        Err(status) => status,
    };
    // A status only has a source if the connection or the token function has failed.
    let source = std::error::Error::source(&status);
    let has_responded = source.is_none();
    let lacks_token = source.is_some_and(|source| source.is::<TokenFunctionError>());
    let error = Error::from(status);
    let message = if lacks_token || !error.reason().is_empty() {
        error.to_string()
    } else if has_responded {
        format!("not a Ticketlock server: {error}")
    } else if !server.url.starts_with(HTTPS) {
        format!(
            "not a Ticketlock server: {error}. If the server uses TLS, try https. The default port for clients is 8476"
        )
    } else if let Some(problem) = transport.tls.find_expired() {
        format!("{error}. {problem}")
    } else if transport.tls.has_certificate() {
        error.to_string()
    } else {
        // Usually, the connection is closed without a reason.
        format!("{error}. The server may require a certificate of the client")
    };
    Err(Problem {
        message,
        is_retryable: error.is_retryable(),
    })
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
