//! Releases the lock, or cancels the queued request, of a `ticketlock lock` that was killed. The server cannot do that
//! itself, because a closed connection may only mean that a proxy was restarted.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use ticketlock_client::platform::{OsRandom, Random as _};
use ticketlock_client::{Client, Error};
use tokio::time::sleep;

use crate::cli::args::connection::{CredentialArgs, builder_for};

/// Attempts to abandon a request. If all fail, the lock is left to expire with its lease, because the supervisor must
/// not linger after its job was killed.
const ATTEMPTS_MAX: usize = 3;
const RETRY_PAUSE: Duration = Duration::from_millis(200);

/// A lock request, with everything that another process needs to connect to the server and abandon it.
#[derive(Clone, Deserialize, Serialize)]
pub struct OpenRequest {
    endpoints: Vec<String>,
    credentials: CredentialArgs,
    owner: String,
    key: String,
    pub id: [u8; 16],
}

impl OpenRequest {
    /// Generates the request ID for a request that `client` is about to send.
    pub fn new(client: &Client, credentials: &CredentialArgs, key: &str) -> Self {
        let mut endpoints = client.endpoints();
        let current = client.server_url();
        // Move the current server to the front, so that it is tried first.
        endpoints.sort_by_key(|endpoint| *endpoint != current);
        let mut id = [0; 16];
        OsRandom.fill(&mut id);
        Self {
            endpoints,
            credentials: credentials.clone(),
            owner: client.owner().to_owned(),
            key: key.to_owned(),
            id,
        }
    }

    /// Cancels the request or, if it was granted, ends its hold as lost. Call this only when none of the command's
    /// processes is running.
    pub async fn abandon(&self) {
        for _ in 0..ATTEMPTS_MAX {
            match self.try_to_abandon().await {
                Err(error) if error.is_retryable() => sleep(RETRY_PAUSE).await,
                _ => return,
            }
        }
    }

    async fn try_to_abandon(&self) -> Result<(), Error> {
        let builder = builder_for(&self.endpoints).owner(&self.owner).skip_store_check();
        let client = self.credentials.apply(builder)?.connect().await?;
        client.abandon(&self.key, self.id).await.map(drop)
    }
}
