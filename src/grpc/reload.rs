//! Replaces the limits, the certificate, and the tokens and rules of a running server: all of them, or none.

use std::sync::Arc;

use super::net::tls::Tls;
use super::serve_error::ServeError;
use crate::access::Access;
use crate::config::ServerConfig;
use crate::config::limits::Limits;
use crate::service::Service;
use crate::telemetry::Telemetry;

/// Changes the settings of a server while it runs.
pub struct Reloader {
    pub(super) service: Service,
    pub(super) telemetry: Arc<Telemetry>,
    pub(super) tls: Option<Arc<Tls>>,
    pub(super) access: Option<Arc<Access>>,
}

impl Reloader {
    /// Reads all files again, and applies them together with `limits`. If a file is invalid, nothing changes.
    pub fn reload(&self, limits: Limits) -> Result<(), ServeError> {
        let certificate = match &self.tls {
            Some(tls) => Some(tls.read().map_err(ServeError::Tls)?),
            None => None,
        };
        let rules = match &self.access {
            Some(access) => Some(access.read().map_err(ServeError::Access)?),
            None => None,
        };
        if let (Some(tls), Some(certificate)) = (&self.tls, certificate) {
            tls.replace(certificate);
        }
        if let (Some(access), Some(rules)) = (&self.access, rules) {
            access.replace(rules);
        }
        self.service.set_limits(limits);
        Ok(())
    }

    /// Lets the server warn that the database's password or certificates cannot be used. `None` ends the warning.
    pub fn set_credential_problem(&self, problem: Option<String>) {
        self.service.set_credential_problem(problem);
    }

    /// Lets the server warn that its settings could not be read again. `None` ends the warning.
    pub fn set_problem(&self, problem: Option<String>) {
        self.service.set_reload_problem("configuration", problem);
    }

    /// Applies the monitored jobs and the monitored and permanent prefixes, and ignores the other settings.
    pub fn set_monitoring(&self, config: &ServerConfig) {
        self.service.set_monitored_jobs(config);
        self.service
            .config()
            .permanent_prefixes
            .replace(&config.permanent_prefixes);
        if let Some(access) = &self.access {
            self.telemetry.follow_access(access);
        }
        self.telemetry.configure_prefixes(config);
    }
}
