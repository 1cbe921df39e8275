//! Asks an endpoint for information about its server, and explains why that has failed.

use ticketlock_proto::v1;
use ticketlock_proto::v1::lock_service_client::LockServiceClient;
use tonic::{Code, Request, Response, Status};

use crate::connector::{HTTPS, KnownServer, TransportOptions, root_cause};
use crate::error::Error;
use crate::token::Channel;

/// Opens a new connection, and proves that it leads to a Ticketlock server. An error contains its message, and true if a retry can help.
pub(crate) async fn probe(
    server: &KnownServer,
    transport: &TransportOptions,
) -> Result<(Channel, v1::GetServerInfoResponse), (String, bool)> {
    let channel = server.connect().await.map_err(|error| (root_cause(&error), true))?;
    let channel = Channel::new(channel, transport.token.clone());
    let status = match server_info(channel.clone(), Request::new(v1::GetServerInfoRequest {})).await {
        Ok(info) => return Ok((channel, info.into_inner())),
        Err(status) => status,
    };
    let has_responded = std::error::Error::source(&status).is_none();
    let error = Error::from(status);
    let message = if !error.reason().is_empty() {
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
    Err((message, error.is_retryable()))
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
