//! Connects to the Unix admin socket, and verifies that it belongs to the server that the client is connected to.
//!
//! The socket path alone proves nothing: the endpoint may be a tunnel to a server on another machine, while a local
//! server uses the same path.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use ticketlock_proto::v1;
use ticketlock_proto::v1::lock_service_client::LockServiceClient;

use crate::client::state::ClientState;
use crate::error::{ConnectFailure, Error};
use crate::net::channel::Channel;
use crate::net::connector::{root_cause, server};
use crate::platform::{Dial, Io};

impl ClientState {
    /// Returns a channel for operator calls to the server that sent `info`. Uses the server's admin socket if it
    /// advertises one. Otherwise uses the current connection, on which only embedded servers accept admin calls.
    pub(crate) async fn admin_channel(&self, info: &v1::GetServerInfoResponse) -> Result<Channel, Error> {
        if info.admin_socket.is_empty() {
            let (channel, _) = self.connections.unary_channel()?;
            return Ok(channel);
        }

        let failed = |problem: String| {
            Error::Connect(vec![ConnectFailure {
                endpoint: info.admin_socket.clone(),
                message: format!("{problem}. Run this command on the server's host, as the user that runs the server"),
                is_retryable: false,
            }])
        };

        let dial = dial_once(info.admin_socket.clone());
        let socket = server("http://localhost:80", &self.transport, Some(&dial))?;
        let channel = socket.connect().await.map_err(|error| failed(root_cause(&error)))?;
        // No access token is needed, because the server gets the connecting OS user from the socket.
        let channel = Channel::new(channel, &self.transport).without_token();

        let request = self.with_timeout(v1::GetServerInfoRequest {});
        let boot_id = match LockServiceClient::new(channel.clone()).get_server_info(request).await {
            Ok(answer) => answer.into_inner().boot_id,
            Err(status) => return Err(failed(Error::from(status).to_string())),
        };
        if boot_id != info.boot_id {
            let named = self.connections.url();
            return Err(failed(format!(
                "nothing was changed because this admin socket does not belong to the server at {named}"
            )));
        }
        Ok(channel)
    }
}

/// Returns a dial function that connects only once. Otherwise, the channel would reconnect automatically and could
/// reach a different process from the one whose boot ID was verified.
fn dial_once(path: String) -> Dial {
    let is_used = AtomicBool::new(false);
    Arc::new(move |_, _| {
        if is_used.swap(true, Ordering::Relaxed) {
            return Box::pin(async { Err(io::ErrorKind::ConnectionAborted.into()) });
        }
        Box::pin(connect(path.clone()))
    })
}

#[cfg(unix)]
async fn connect(path: String) -> io::Result<Box<dyn Io>> {
    Ok(Box::new(tokio::net::UnixStream::connect(path).await?))
}

#[cfg(not(unix))]
async fn connect(_: String) -> io::Result<Box<dyn Io>> {
    Err(io::ErrorKind::Unsupported.into())
}
