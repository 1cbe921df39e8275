//! Reads and changes the invitations and removals in the store of a running server.

use std::path::Path;

use anyhow::Context as _;
use ticketlock::internals::access::change::AccessChange;
use ticketlock::internals::access::edit::AccessText;
use ticketlock::internals::access::stored::StoredEntries;
use ticketlock_client::{Client, Error};
use ticketlock_input::without_secrets;

use super::{access_file, running_server};
use crate::cli::args::ServeArgs;
use crate::cli::output::{print_message, printable};

/// Bound: how often a change starts over because another command was faster.
const ATTEMPTS_MAX: u32 = 100;

/// A running server that keeps invitations in its store.
pub struct AccessStore<'a> {
    client: Client,
    file: &'a Path,
}

/// What the server enforces.
pub struct ServerAccess {
    /// The combination of the access file and `stored`.
    pub combined: AccessText,
    pub stored: StoredEntries,
    version: u64,
    /// Only on a standby. Empty if the active server is unknown.
    pub active_server: Option<String>,
}

impl<'a> AccessStore<'a> {
    /// Returns `None` if the server with the access file `file` is not running, or only uses that file.
    pub async fn find(settings: &ServeArgs, file: &'a Path) -> anyhow::Result<Option<Self>> {
        let Some(client) = running_server::find(settings, file).await else {
            return Ok(None);
        };
        let uses_store = client.get_access().await?.uses_store;
        Ok(uses_store.then_some(Self { client, file }))
    }

    pub async fn read(&self) -> anyhow::Result<ServerAccess> {
        let response = self.client.get_access().await?;
        let stored = StoredEntries::parse(&response.stored).map_err(anyhow::Error::msg)?;
        let combined = AccessText::parse(response.file).and_then(|file| file.combined_with(&stored));
        Ok(ServerAccess {
            combined: combined.map_err(anyhow::Error::msg)?,
            stored,
            version: response.version,
            active_server: response.active_server,
        })
    }

    /// Like [`read`](Self::read), but fails on a standby, which may not have the latest entries.
    async fn read_active(&self) -> anyhow::Result<ServerAccess> {
        let access = self.read().await?;
        let way_out = match access.active_server.as_deref() {
            None => return Ok(access),
            Some("") => "no server is active; check `ticketlock health`".to_owned(),
            Some(url) => format!(
                "run this command on the host of the active server, {}",
                without_secrets(url)
            ),
        };
        let problem = format!("the server on this host is a standby, so nothing was changed; {way_out}");
        Err(Error::Argument(printable(&problem)).into())
    }

    /// Commits what `edit` changes, unless it returns a problem. It may be called several times.
    pub async fn change<T>(&self, mut edit: impl FnMut(&mut AccessText) -> Result<T, String>) -> anyhow::Result<T> {
        let mut attempts = 1;
        loop {
            let before = self.read_active().await?;
            let mut after = before.combined.clone();
            let result = edit(&mut after).map_err(Error::Argument)?;
            let AccessChange { added, removed } =
                AccessChange::between(&before.combined, &after).map_err(anyhow::Error::msg)?;

            match self
                .client
                .change_access(before.version, added.as_str(), removed.as_str())
                .await
            {
                Ok(()) => {
                    self.remove_from_file(&removed);
                    return Ok(result);
                }
                Err(error) if error.reason() == "ACCESS_CHANGED" && attempts < ATTEMPTS_MAX => attempts += 1,
                Err(error) => {
                    return Err(error)
                        .context("the server did not confirm the change; check `ticketlock invite --list`");
                }
            }
        }
    }

    /// Tidies the local file. The stored removal already covers its entries, so a failure is only a warning.
    fn remove_from_file(&self, removed: &AccessText) {
        let is_unaffected = |file: AccessText| {
            let mut edited = file.clone();
            edited.remove(removed).is_ok() && edited.as_str() == file.as_str()
        };
        if removed.as_str().is_empty() || access_file::read(self.file).is_ok_and(is_unaffected) {
            return;
        }
        if let Err(error) = access_file::change(self.file, |file| file.remove(removed)) {
            print_message(&format!(
                "warning: all servers ignore the removed entries, but they are still in the access file: {error}"
            ));
        }
    }

    /// Moves the stored invitations and removals into the access file.
    ///
    /// Order: the store keeps them until the server has confirmed that its file has them.
    pub async fn export(&self) -> anyhow::Result<()> {
        let access = self.read_active().await?;
        access_file::change(self.file, |file| file.include(&access.stored))?;
        let finished = self.client.finish_access_export(access.version).await;
        finished.context("the export is incomplete; run this command again")
    }
}
