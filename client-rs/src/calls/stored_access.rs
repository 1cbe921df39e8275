//! The calls with which `ticketlock invite` reads and changes the invitations in a server's store. They are not part of
//! the stable API.

use ticketlock_proto::v1;

use crate::Error;
use crate::client::Client;

impl Client {
    /// Returns the server's access file, and the invitations and removals in its store.
    #[doc(hidden)]
    pub async fn get_access(&self) -> Result<v1::GetAccessResponse, Error> {
        self.run(|inner| async move {
            let request = inner.with_timeout(v1::GetAccessRequest {});
            Ok(inner.admin_client().await?.get_access(request).await?.into_inner())
        })
        .await
    }

    /// Adds and removes entries, which have the syntax of an access file, unless the store has changed since `version`.
    #[doc(hidden)]
    pub async fn change_access(&self, version: u64, added: &str, removed: &str) -> Result<(), Error> {
        self.send_access_change(v1::ChangeAccessRequest {
            version,
            added: added.to_owned(),
            removed: removed.to_owned(),
            ..Default::default()
        })
        .await
    }

    /// Deletes the stored invitations, which the server's access file must have.
    #[doc(hidden)]
    pub async fn finish_access_export(&self, version: u64) -> Result<(), Error> {
        self.send_access_change(v1::ChangeAccessRequest {
            version,
            exported: true,
            ..Default::default()
        })
        .await
    }

    async fn send_access_change(&self, mut request: v1::ChangeAccessRequest) -> Result<(), Error> {
        self.run(|inner| async move {
            request.by.clone_from(&inner.owner);
            let request = inner.with_timeout(request);
            inner.admin_client().await?.change_access(request).await?;
            Ok(())
        })
        .await
    }
}
