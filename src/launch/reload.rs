//! Applies a new configuration to a running server, and logs the outcome.

use std::sync::Arc;

use crate::config::ServerConfig;
use crate::config::limits::Limits;
use crate::grpc::{Reloader, ServeError};
use crate::store::Logins;

/// A reload calls [`apply`](Self::apply), and then either [`finish`](Self::finish) or [`fail`](Self::fail).
pub struct ConfigReloader {
    pub(super) server: Reloader,
    pub(super) logins: Option<Arc<Logins>>,
}

impl ConfigReloader {
    /// Applies every setting that can change at runtime, or none if a file is invalid.
    pub fn apply(&self, config: &ServerConfig) -> Result<(), ServeError> {
        self.server.reload(config.limits.clone())?;
        self.server.set_monitoring(config);
        Ok(())
    }

    /// Reloads the database's credentials, and logs which of the `changed` options have taken effect.
    pub async fn finish(&self, changed: Vec<String>) {
        self.server.set_problem(None);
        let (applied, after_restart): (Vec<_>, Vec<_>) = changed.into_iter().partition(|name| is_reloadable(name));
        let changed_since_start = applied.join(", ");

        // A problem with the database must not keep an operator from changing limits or revoking tokens.
        let credentials = match &self.logins {
            Some(logins) => logins.reload().await,
            None => Ok(()),
        };
        self.server.set_credential_problem(credentials.clone().err());
        match credentials {
            Ok(()) => tracing::info!(changed_since_start, "configuration reloaded"),
            Err(error) => tracing::error!(
                changed_since_start,
                error,
                "reloaded the configuration, but the database credential files cannot be used"
            ),
        }

        if !after_restart.is_empty() {
            tracing::warn!(
                settings = after_restart.join(", "),
                "some changed settings require a restart to take effect"
            );
        }
    }

    /// Logs why the configuration was not applied. The server warns about it until a reload succeeds.
    pub fn fail(&self, problem: String) {
        self.server.set_problem(Some(problem.clone()));
        tracing::error!("failed to reload the configuration; nothing was changed: {problem}");
    }

    /// Keeps testing the database's credentials, if there are any.
    pub(super) async fn test_logins(&self) {
        match &self.logins {
            Some(logins) => logins.run(|problem| self.server.set_credential_problem(problem)).await,
            None => std::future::pending().await,
        }
    }
}

/// Returns true if a running server can change the option with this name: the log filter, the monitored jobs and
/// prefixes, and most limits.
fn is_reloadable(option: &str) -> bool {
    let name = option.replace('-', "_");
    let is_limit = Limits::default().get(&name).is_some();
    let is_monitoring = matches!(
        name.as_str(),
        "monitored_jobs" | "overdue_after" | "monitored_prefixes" | "monitor_access_prefixes" | "permanent_prefixes"
    );
    name == "log" || is_monitoring || (is_limit && !Limits::FIXED.contains(&name.as_str()))
}
