//! Warnings about conditions that delay clients or can lead to an outage. The metrics, the log, `health` and the web UI
//! all get them from here, so they are consistent.

use std::time::Duration;

use super::Service;
use crate::store::maintenance::Maintenance;
use crate::system::clock::{rfc3339, unix_seconds};

/// The server warns this long before its certificate expires.
const CERTIFICATE_NOTICE_SECONDS: u64 = 14 * 24 * 60 * 60;
/// The `reload_problems` key for the database credential files.
const CREDENTIALS: &str = "database credentials";
const RENEW: &str = "Run `ticketlock init --renew`, or replace the files if you manage your own certificates.";

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum WarningKind {
    HangingCommit,
    SlowCommits,
    CannotTakeOver,
    CertificateExpired,
    CertificateExpiring,
    DatabaseCertificateExpiring,
    AccessTokenExpiring,
    AccessDiffers,
    GrantsPaused,
    ReloadFailed,
    MaintenanceFailed,
    TransactionPooler,
}

impl WarningKind {
    pub(crate) const ALL: [Self; 12] = [
        Self::HangingCommit,
        Self::SlowCommits,
        Self::CannotTakeOver,
        Self::CertificateExpired,
        Self::CertificateExpiring,
        Self::DatabaseCertificateExpiring,
        Self::AccessTokenExpiring,
        Self::AccessDiffers,
        Self::GrantsPaused,
        Self::ReloadFailed,
        Self::MaintenanceFailed,
        Self::TransactionPooler,
    ];

    /// Returns the name used in the API, metrics and logs.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::HangingCommit => "hanging_commit",
            Self::SlowCommits => "slow_commits",
            Self::CannotTakeOver => "cannot_take_over",
            Self::CertificateExpired => "certificate_expired",
            Self::CertificateExpiring => "certificate_expiring",
            Self::DatabaseCertificateExpiring => "database_certificate_expiring",
            Self::AccessTokenExpiring => "access_token_expiring",
            Self::AccessDiffers => "access_differs",
            Self::GrantsPaused => "grants_paused",
            Self::ReloadFailed => "reload_failed",
            Self::MaintenanceFailed => "maintenance_failed",
            Self::TransactionPooler => "transaction_pooler",
        }
    }
}

pub(crate) struct Warning {
    pub kind: WarningKind,
    /// A description in complete sentences that is safe to show to any client.
    pub message: String,
    /// The underlying error, which may reveal the database host and user.
    pub reason: Option<String>,
}

impl Warning {
    fn new(kind: WarningKind, message: String) -> Self {
        Self {
            kind,
            message,
            reason: None,
        }
    }
}

impl Service {
    /// Returns the current warnings, without waiting for the store.
    pub(crate) fn warnings(&self) -> Vec<Warning> {
        // A standby reports slow commits too, because they may be why it stepped down.
        let mut warnings = self.commit_warnings();
        if self.active_for().is_none() {
            warnings.extend(self.standby_warning());
        }
        warnings.extend(self.certificate_warning());
        warnings.extend(self.database_certificate_warning());
        warnings.extend(self.token_warning());
        warnings.extend(self.access_warning());
        warnings.extend(self.reload_warning());
        warnings.extend(self.pause_warning());
        warnings.extend(self.maintenance_warnings());
        warnings.extend(self.pooler_warning());
        warnings
    }

    /// Returns the warning about a transaction pooler, which lasts until the server restarts.
    pub(crate) fn pooler_warning(&self) -> Option<Warning> {
        self.store().status().has_transaction_pooler.then(|| Warning {
            kind: WarningKind::TransactionPooler,
            message:
                "This server reaches PostgreSQL through a pooler in transaction mode, so its session settings can \
                      end up on other clients' connections. Commits may be asynchronous, and a reported durability of \
                      `synchronous` cannot be trusted. Connect directly or in session mode, then restart the server."
                    .to_owned(),
            reason: Some("the backend PID of an open connection changed".to_owned()),
        })
    }

    /// Returns one warning for each background task that keeps failing.
    pub(crate) fn maintenance_warnings(&self) -> Vec<Warning> {
        let mut failing = self.store().status().failing_tasks;
        failing.extend(self.maintenance().failing());
        let warnings = failing.into_iter().map(|(task, error)| Warning {
            kind: WarningKind::MaintenanceFailed,
            message: task.warning().to_owned(),
            reason: Some(error),
        });
        warnings.collect()
    }

    /// Returns the tracker for the results of background tasks that run outside the store.
    pub(crate) fn maintenance(&self) -> &Maintenance {
        &self.shards.context.maintenance
    }

    /// Returns how long this server has been active, if it took over from another server.
    pub(crate) fn since_take_over(&self) -> Option<Duration> {
        self.active_for().filter(|_| self.store().status().is_take_over)
    }

    /// Returns when the server's certificate expires, as a Unix timestamp in seconds.
    pub(crate) fn certificate_expiry(&self) -> Option<u64> {
        *self.shards.context.certificate_expiry.lock()
    }

    pub(crate) fn set_certificate_expiry(&self, expiry: Option<u64>) {
        *self.shards.context.certificate_expiry.lock() = expiry;
    }

    /// Raises the warning that an access token expires at this Unix time, or clears it.
    pub(crate) fn set_token_expiry(&self, expiry: Option<u64>) {
        *self.shards.context.token_expiry.lock() = expiry;
    }

    /// Raises the warning that `file` failed to reload, or clears it if `problem` is `None`.
    pub(crate) fn set_reload_problem(&self, file: &'static str, problem: Option<String>) {
        let mut problems = self.shards.context.reload_problems.lock();
        match problem {
            Some(problem) => problems.insert(file, problem),
            None => problems.remove(file),
        };
    }

    /// Raises the warning that the database's password or certificates cannot be used, or clears it.
    pub(crate) fn set_credential_problem(&self, problem: Option<String>) {
        self.set_reload_problem(CREDENTIALS, problem);
    }

    fn reload_warning(&self) -> Option<Warning> {
        let problems = self.shards.context.reload_problems.lock().clone();
        if problems.is_empty() {
            return None;
        }
        let (mut files, reasons): (Vec<_>, Vec<_>) = problems.into_iter().unzip();

        let mut sentences = Vec::new();
        if files.contains(&CREDENTIALS) {
            files.retain(|file| *file != CREDENTIALS);
            sentences.push(
                "This server cannot use the current contents of its database credential files, so it may fail to \
                 reconnect or restart. Fix the files, or finish the rotation in the database."
                    .to_owned(),
            );
        }
        if !files.is_empty() {
            sentences.push(format!(
                "This server failed to reload its {} and is still using the previously loaded version. Fix the file \
                 contents or permissions, then reload the server.",
                files.join(" and its ")
            ));
        }
        Some(Warning {
            kind: WarningKind::ReloadFailed,
            message: sentences.join(" "),
            reason: Some(reasons.join("; ")),
        })
    }

    fn commit_warnings(&self) -> Vec<Warning> {
        let mut warnings = Vec::new();
        let status = self.store().status();
        // A full store has its own alert. Its writes are slow only because they are waiting for free space.
        if status.is_full {
            return warnings;
        }

        if let Some(lasted) = status.hanging_write {
            let message = format!(
                "A commit has been hanging for {}, so no locks can be granted. Check the store's disk or database.",
                whole_seconds(lasted)
            );
            warnings.push(Warning::new(WarningKind::HangingCommit, message));
        }
        if let Some(took) = status.slow_write {
            let message = format!(
                "Commits are slow: a recent one took {}ms. Check the store's disk or database.",
                took.as_millis()
            );
            warnings.push(Warning::new(WarningKind::SlowCommits, message));
        }
        warnings
    }

    fn standby_warning(&self) -> Option<Warning> {
        let status = self.store().status();
        if let Some(reason) = status.full_reason {
            let message = format!("No server can become active because {reason}. Free up space in the database.");
            return Some(Warning::new(WarningKind::CannotTakeOver, message));
        }

        let reason = status.problem.or(status.write_obstacle)?;
        Some(Warning {
            kind: WarningKind::CannotTakeOver,
            message: "This standby cannot take over because it cannot use its database.".to_owned(),
            reason: Some(reason),
        })
    }

    fn certificate_warning(&self) -> Option<Warning> {
        let expiry = self.certificate_expiry()?;
        let time = rfc3339(expiry);
        match expiry.checked_sub(unix_seconds()) {
            None => Some(Warning::new(
                WarningKind::CertificateExpired,
                format!("A certificate in tls-cert expired at {time}, so clients may fail to connect. {RENEW}"),
            )),
            Some(left) if left < CERTIFICATE_NOTICE_SECONDS => Some(Warning::new(
                WarningKind::CertificateExpiring,
                format!("A certificate in tls-cert expires at {time}. {RENEW}"),
            )),
            Some(_) => None,
        }
    }

    fn database_certificate_warning(&self) -> Option<Warning> {
        let validity = self.store().status().client_certificate?;
        let now = unix_seconds();
        validity.is_expiring(now).then(|| {
            let message = format!(
                "This server's client certificate for its database {} at {}. Replace the certificate and key files, \
                 because the server cannot reconnect with an expired one.",
                validity.verb(now),
                rfc3339(validity.not_after)
            );
            Warning::new(WarningKind::DatabaseCertificateExpiring, message)
        })
    }

    /// The identity is not even in the reason, because `inspect` does not allow listing identities.
    fn token_warning(&self) -> Option<Warning> {
        let time = rfc3339((*self.shards.context.token_expiry.lock())?);
        let message = format!(
            "An access token expires at {time}, and its clients will then lose their locks. Find its identity in the \
             server log, and issue a new invitation."
        );
        Some(Warning::new(WarningKind::AccessTokenExpiring, message))
    }

    fn access_warning(&self) -> Option<Warning> {
        let settings = &self.store().info().settings;
        let has_file = self.config().access.is_some();
        let message = if !has_file
            && (settings.access_differs() || settings.access().is_some_and(|stored| stored.version > 0))
        {
            "This server has no access file, so it admits every client and ignores invitations. Set `access` as on the \
             other servers, then restart it."
        } else if settings.access_differs() {
            "This standby has other access tokens or rules than the active server, so a failover would change who can \
             lock. Use the same access file and version on all servers."
        } else {
            return None;
        };
        Some(Warning::new(WarningKind::AccessDiffers, message.to_owned()))
    }

    fn pause_warning(&self) -> Option<Warning> {
        let left = whole_seconds(self.paused_for()?);
        let message =
            format!("Grants are paused for another {left} because the server may have lost locks that are in use.");
        Some(Warning::new(WarningKind::GrantsPaused, message))
    }
}

fn whole_seconds(duration: Duration) -> String {
    humantime::format_duration(Duration::from_secs(duration.as_secs().max(1))).to_string()
}
