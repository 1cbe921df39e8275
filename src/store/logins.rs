//! The test logins with which `serve` checks that it could still reconnect to its database.

use super::credentials::CredentialCheck;
use super::login_probe::LoginProbe;
use super::maintenance::Maintenance;
use super::types::Role;
use crate::sync::watch;
use crate::system::clock::Clock;
use crate::system::watched_files::CHECK_INTERVAL;

/// Reloads and tests the credentials of a database store.
pub struct Logins {
    check: CredentialCheck,
    probe: LoginProbe,
    role: Option<watch::Receiver<Role>>,
    /// The store's background tasks, among which a rejected probe is reported.
    maintenance: Maintenance,
    clock: Clock,
}

impl Logins {
    pub(super) fn new(
        check: CredentialCheck,
        probe: LoginProbe,
        role: Option<watch::Receiver<Role>>,
        maintenance: Maintenance,
        clock: Clock,
    ) -> Self {
        Self {
            check,
            probe,
            role,
            maintenance,
            clock,
        }
    }

    /// Keeps reloading the password and certificate files, and runs the hourly test login. After each reload, calls
    /// `report` with the reason why the files are unusable, if they are.
    pub async fn run(&self, report: impl Fn(Option<String>)) -> ! {
        loop {
            self.clock.sleep(CHECK_INTERVAL).await;
            report(self.check.run(self.clock).await.err());

            // Order: probe after the reload, because the probe is skipped while the file has a new password that the
            // database has not accepted yet.
            let is_active = self.role.as_ref().is_some_and(|role| *role.borrow() == Role::Active);
            self.probe.run(is_active, &self.maintenance, self.clock).await;
        }
    }

    /// Reloads the files, and tests any change at once, even if the backoff after a rejected login has not expired. The
    /// error explains why the files are unusable.
    pub async fn reload(&self) -> Result<(), String> {
        self.check.reset_backoff();
        self.probe.reset_backoff();
        self.check.run(self.clock).await
    }
}
