//! Keeps servers and programs of version 0.1 working.

use ticketlock_proto::v1;
use ticketlock_proto::v1::lock_service_client::LockServiceClient;
use tonic::{Code, Request, Response, Status};

use crate::client::Inner;
use crate::token::Channel;
use crate::{Error, LockBuilder, LockFuture, LockState};

/// The name of [`LockState`] in version 0.1.
#[deprecated(note = "use `LockState`")]
pub type State = LockState;

/// The name of [`LockFuture`] in version 0.1.
#[deprecated(note = "use `LockFuture`")]
pub type Locking = LockFuture;

impl LockBuilder {
    /// The name of [`report_contention`](Self::report_contention) in version 0.1.
    #[deprecated(note = "use `report_contention`")]
    pub fn tell_contention(self) -> Self {
        self.report_contention()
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

impl Inner {
    /// Refuses an option that a server of version 0.1 would ignore without an error.
    pub(crate) fn check_server_knows(&self, option: &str) -> Result<(), Error> {
        if self.pool.is_first_release() {
            return Err(Error::Argument(format!(
                "version 0.1 does not know {option}: update the server"
            )));
        }
        Ok(())
    }

    /// Returns the owner for calls with a fencing token. Only version 0.1 needs one.
    pub(crate) fn owner_for_tokens(&self) -> String {
        if self.pool.is_first_release() {
            self.owner.clone()
        } else {
            String::new()
        }
    }
}
