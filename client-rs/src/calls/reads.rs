//! Routes read-only queries. They normally use the client port. With `read_as_operator`, they use the Unix admin socket
//! if the client lacks permission on the port.

use ticketlock_proto::v1;
use tonic::{Request, Response, Status};

use crate::Error;
use crate::client::Client;
use crate::client::state::{ClientState, answer_within};
use crate::net::channel::Channel;

const SERVER_SUMMARY: &str = "/ticketlock.v1.ConsoleService/GetServerSummary";

impl ClientState {
    /// Sends a query about `prefix` over the admin socket, if `read_as_operator` is set and the client lacks the
    /// `inspect` permission. Returns the response and the socket's channel, or `None` if the caller should use the
    /// client port.
    pub(super) async fn read_through_socket<A, F>(
        &self,
        prefix: &str,
        call: impl FnOnce(Channel) -> F,
    ) -> Result<Option<(A, Channel)>, Error>
    where
        F: Future<Output = Result<Response<A>, Status>>,
    {
        let may_have_socket = self.transport.reads_as_operator && self.connections.is_local();
        if !may_have_socket || !self.lacks_inspect(prefix).await? {
            return Ok(None);
        }

        let info = self.get_server_info().await?;
        let Ok(socket) = self.admin_channel(&info).await else {
            return Ok(None);
        };
        let answer = answer_within(self.call_timeout, call(socket.clone())).await?;
        Ok(Some((answer, socket)))
    }

    /// Returns true if the client lacks the `inspect` permission for `prefix`. Checks the client's permissions instead
    /// of trying the query, because a rejected query would show up in the server's log and metrics.
    async fn lacks_inspect(&self, prefix: &str) -> Result<bool, Error> {
        let call = |channel: Channel, request| channel.unary(SERVER_SUMMARY, request);
        let summary: v1::GetServerSummaryResponse = match self.unary(v1::GetServerSummaryRequest {}, call).await {
            Ok(summary) => summary,
            Err(error) if error.is_retryable() => return Err(error),
            // The server or a proxy denies this RPC. The query may still be permitted, or fails with its own error.
            Err(_) => return Ok(false),
        };
        let allows = |rule: &v1::PrefixPermission| rule.permission == "inspect" && prefix.starts_with(&rule.prefix);
        Ok(!summary.permissions.iter().any(allows))
    }
}

impl Client {
    /// Like [`unary`](Self::unary), for a query that requires the `inspect` permission. May use the admin socket.
    pub(super) async fn query<Q, A, F>(
        &self,
        key: &str,
        request: Q,
        call: fn(Channel, Request<Q>) -> F,
    ) -> Result<A, Error>
    where
        Q: Clone + Send + 'static,
        A: Send + 'static,
        F: Future<Output = Result<Response<A>, Status>> + Send + 'static,
    {
        self.run_for(
            key,
            (key.to_owned(), request),
            move |inner, (key, request)| async move {
                let message = inner.with_timeout(request.clone());
                let on_socket = inner.read_through_socket(&key, move |socket| call(socket, message));
                if let Some((answer, _)) = on_socket.await? {
                    return Ok(answer);
                }
                inner.unary(request, call).await
            },
        )
        .await
    }
}
