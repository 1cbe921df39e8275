//! Connects to the unix socket for operators, and checks that it belongs to the server of the client.
//!
//! The path alone proves nothing: the endpoint can be a tunnel to another machine, where a server uses the same path.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use ticketlock_proto::v1;
use ticketlock_proto::v1::lock_service_client::LockServiceClient;
use tonic::Code;

use crate::client::state::ClientState;
use crate::error::{ConnectFailure, Error};
use crate::net::channel::Channel;
use crate::net::connector::{root_cause, server};
use crate::platform::{Dial, Io};

impl ClientState {
    /// Connects as an operator to the server that has sent `info`: over its unix socket if it names one, and otherwise
    /// over the current connection, which only embedded servers accept.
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
        // No token is necessary, because the socket tells the server which user has connected.
        let channel = Channel::new(channel, &self.transport).without_token();

        let request = self.with_timeout(v1::GetServerInfoRequest {});
        let boot_id = match LockServiceClient::new(channel.clone()).get_server_info(request).await {
            Ok(answer) => answer.into_inner().boot_id,
            // An older server has no id at either end. Two of them cannot be told apart.
            Err(status) if status.code() == Code::Unimplemented => Vec::new(),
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

/// Only opens one connection. A channel would reconnect by itself, and could then reach another process than the one
/// that was checked.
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
