//! What the connections to all databases have in common.

/// The timeout for connecting to a database, and for a response.
pub(super) const RESPONSE_TIMEOUT: std::time::Duration = std::time::Duration::from_millis(2_500);

/// Loads the password and `ca_file`, and prepares the library for TLS. The algorithms are those of `ring`, unless the application has
/// selected another provider.
#[cfg(any(feature = "redis", feature = "mysql"))]
#[expect(deprecated, reason = "the alternative, aws-lc-rs, needs more build tools")]
pub(super) fn load_credentials(
    section: &str,
    password: &crate::Secret,
    tls: Option<&crate::TlsConfig>,
) -> Result<std::sync::Arc<ticketlock_input::credentials::Credentials>, crate::ConfigError> {
    let mut credentials = ticketlock_input::credentials::Credentials::new(password.load(section)?, None);
    if let Some(tls) = tls {
        let _ = rustls::crypto::ring::default_provider().install_default();
        credentials.authorities = tls.load(section)?;
    }
    Ok(super::background::watch(credentials))
}

/// Converts a password of a [`Secret`](crate::Secret), which is always UTF-8.
#[cfg(any(feature = "redis", feature = "mysql"))]
pub(super) fn password_text(password: ticketlock_input::credentials::PasswordBytes) -> Option<String> {
    password.map(|bytes| String::from_utf8_lossy(&bytes).into_owned())
}
