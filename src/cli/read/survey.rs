//! Queries individual servers, and detects when two of them could grant the same lock.

use std::time::Duration;

use ticketlock_client::{Client, ClientBuilder, Error, ServerInfo};
use ticketlock_input::without_secrets;

use crate::cli::args::connection::builder_for;

/// This is short, so that a dead standby does not make a health check time out.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);
/// Two servers count as active together once both have been active for this long. They do not answer at the same
/// instant, and a replaced server needs up to 2 s to step down.
const SPLIT_BRAIN_AFTER: Duration = Duration::from_secs(5);
const SPLIT_BRAIN: &str = "split_brain";

/// A problem that the CLI finds itself, as opposed to a warning from a server.
pub struct Finding {
    /// A stable identifier for JSON output.
    pub kind: &'static str,
    pub message: String,
}

impl Finding {
    pub fn is_split_brain(&self) -> bool {
        self.kind == SPLIT_BRAIN
    }
}

#[derive(Clone)]
pub struct Answer {
    pub url: String,
    pub info: ServerInfo,
}

impl Answer {
    pub async fn of(client: &Client, url: String) -> Result<Self, Error> {
        let info = client.server_info().await?;
        Ok(Self { url, info })
    }

    /// Returns true if the two servers use different stores for the same keys. Different partitions also have different
    /// store IDs, but their keys are disjoint.
    fn competes_with(&self, other: &Self) -> bool {
        let are_other_partitions = match (&self.info.partition, &other.info.partition) {
            (Some(own), Some(others)) => own != others && self.info.store == other.info.store,
            _ => false,
        };
        self.info.store_id != other.info.store_id && !are_other_partitions
    }

    /// Only one server can be active on a store, so two such processes must be using separate copies of it.
    fn is_active_beside(&self, other: &Self) -> bool {
        let is_settled = |answer: &Self| answer.info.active_for.is_some_and(|time| time >= SPLIT_BRAIN_AFTER);
        let is_other_process = self.info.boot_id != other.info.boot_id;
        self.info.store_id == other.info.store_id && is_other_process && is_settled(self) && is_settled(other)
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

/// Returns the reasons why two of these servers could grant the same lock.
pub fn find_conflicts<'a>(answers: impl Iterator<Item = &'a Answer>) -> Vec<Finding> {
    let answers = Vec::from_iter(answers);
    let mut findings = Vec::new();
    if let Some(servers) = name_pair(&answers, Answer::competes_with) {
        findings.push(Finding {
            kind: "different_stores",
            message: format!(
                "{servers} use different stores, so both can grant the same lock. Stop one of them, or configure both \
                 with the same database; see docs/operate/standby.md."
            ),
        });
    }
    if let Some(servers) = name_pair(&answers, Answer::is_active_beside) {
        findings.push(Finding {
            kind: SPLIT_BRAIN,
            message: format!(
                "{servers} are both active on separate copies of one store, so both can grant the same lock. Stop one \
                 of them; see docs/reference/alerts.md#ticketlocksplitbrain."
            ),
        });
    }
    findings
}

/// Returns the URLs of the first two servers that `conflict`, as part of a sentence.
fn name_pair(answers: &[&Answer], conflict: fn(&Answer, &Answer) -> bool) -> Option<String> {
    answers.iter().find_map(|one| {
        let other = answers.iter().find(|other| conflict(one, other))?;
        Some(format!("{} and {}", one.url, other.url))
    })
}
