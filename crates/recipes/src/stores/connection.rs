//! What the connections to all databases have in common.

/// The timeout for connecting to a database, and for a response.
pub(super) const RESPONSE_TIMEOUT: std::time::Duration = std::time::Duration::from_millis(2_500);

/// Prepares a library for TLS, and returns the content of `ca_file`. The algorithms are those of `ring`, unless the application has
/// selected another provider.
#[cfg(any(feature = "redis", feature = "mysql"))]
#[expect(deprecated, reason = "the alternative, aws-lc-rs, needs more build tools")]
pub(super) fn prepare_tls(section: &str, tls: &crate::TlsConfig) -> Result<Option<Vec<u8>>, crate::ConfigError> {
    let _ = rustls::crypto::ring::default_provider().install_default();
    tls.ca_certificates(section)
}
