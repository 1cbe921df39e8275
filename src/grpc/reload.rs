//! Replaces the limits, the certificate, and the tokens and rules of a running server: all of them, or none.

use std::sync::Arc;

use super::net::tls::Tls;
use super::server::ServeError;
use crate::access::Access;
use crate::config::limits::Limits;
use crate::service::Service;

/// Changes the settings of a server while it runs.
pub struct Reloader {
    pub(super) service: Service,
    pub(super) tls: Option<Arc<Tls>>,
    pub(super) access: Option<Arc<Access>>,
}

impl Reloader {
    /// Reads all files again, and applies them together with `limits`. If a file is invalid, nothing changes.
    pub fn reload(&self, limits: Limits) -> Result<(), ServeError> {
        let certificate = self
            .tls
            .as_deref()
            .map(Tls::read)
            .transpose()
            .map_err(ServeError::Tls)?;
        let rules = self
            .access
            .as_deref()
            .map(Access::read)
            .transpose()
            .map_err(ServeError::Access)?;
        if let Some((tls, certificate)) = self.tls.as_deref().zip(certificate) {
            tls.replace(certificate);
        }
        if let Some((access, rules)) = self.access.as_deref().zip(rules) {
            access.replace(rules);
        }
        self.service.set_limits(limits);
        Ok(())
    }
}
