//! Asks single servers about themselves, and notices if they do not share their locks.

use std::time::Duration;

use ticketlock_client::{Client, ClientBuilder, Error, ServerInfo, ServerWarning};
use ticketlock_input::without_secrets;

use crate::cli::args::connection::builder_for;

/// This is short, so that a dead standby does not make a health check time out.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Clone)]
pub struct Answer {
    pub url: String,
    pub info: ServerInfo,
    pub partition: Option<String>,
    pub warnings: Vec<ServerWarning>,
}

impl Answer {
    pub async fn of(client: &Client, url: String) -> Result<Self, Error> {
        let (info, partition, warnings) =
            tokio::try_join!(biased; client.server_info(), client.partition(), client.warnings())?;
        Ok(Self {
            url,
            info,
            partition,
            warnings,
        })
    }

    /// Partitions have stores of their own, but also keys of their own.
    fn competes_with(&self, other: &Self) -> bool {
        let are_other_partitions = match (&self.partition, &other.partition) {
            (Some(own), Some(others)) => own != others && self.info.store == other.info.store,
            _ => false,
        };
        self.info.store_id != other.info.store_id && !are_other_partitions
    }
}

/// Asks the server at exactly this address, even if it is a standby.
pub async fn ask(
    endpoint: &str,
    add_credentials: impl FnOnce(ClientBuilder) -> Result<ClientBuilder, Error>,
) -> Result<Answer, Error> {
    let builder = builder_for(&[endpoint.to_owned()])
        .accept_standby(true)
        .connect_timeout(ANSWER_TIMEOUT)
        .wait_for_lookups(None)
        .call_timeout(ANSWER_TIMEOUT);
    let client = add_credentials(builder)?.connect().await?;
    Answer::of(&client, without_secrets(endpoint)).await
}

/// Returns a warning if two of these servers could grant the same lock.
pub fn find_different_stores<'a>(answers: impl Iterator<Item = &'a Answer> + Clone) -> Option<String> {
    for one in answers.clone() {
        if let Some(other) = answers.clone().find(|other| one.competes_with(other)) {
            return Some(format!(
                "{} and {} use different stores, so both can grant the same lock. Stop one of them, or configure both \
                 with the same database; see docs/operate/standby.md.",
                one.url, other.url
            ));
        }
    }
    None
}
