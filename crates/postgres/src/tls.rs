//! The TLS configuration for each value of `sslmode`.

use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::verify_server_name;
use rustls::crypto::{CryptoProvider, WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{ClientConfig, ConfigBuilder, DigitallySignedStruct, Error, SignatureScheme, WantsVerifier};
use ticketlock_input::credentials::{Credentials, Password, load_authorities, load_identity, parse_authorities};
use ticketlock_input::trust::ServerTrust;
use tokio_postgres::config::SslMode;
use tokio_postgres_rustls::MakeRustlsConnect;

use crate::error::{InvalidSetting, invalid};
use crate::settings::Settings;

/// Explains an error that the default `sslmode` has caused.
pub(crate) const ALTERNATIVES: &str = "; sslmode defaults to verify-full for a remote host. In a postgres:// URL, set \
    sslrootcert=FILE for a private CA, and also sslmode=verify-ca if the certificate lacks the hostname. On a trusted \
    network, sslmode=prefer skips verification and sslmode=disable skips TLS. PGSSLMODE also sets the mode";

/// Creates the TLS configuration for each connection from the current contents of the files.
#[derive(Clone)]
pub(crate) struct Tls {
    pub mode: SslMode,
    /// True if TLS is only required because no `sslmode` is set.
    pub is_required_by_default: bool,
    builder: ConfigBuilder<ClientConfig, WantsVerifier>,
    /// Set if certificates are verified, but there is no CA file.
    system_authorities: Option<Arc<ServerTrust>>,
    checks_name: bool,
    sends_name: bool,
}

impl Tls {
    /// Checks the settings, and that `credentials` can be used with them.
    pub(crate) fn new(settings: &Settings, credentials: &Credentials) -> Result<Self, InvalidSetting> {
        let mode = ssl_mode(settings)?;
        let versions = match settings.choice("ssl_min_protocol_version", &["TLSv1.2", "TLSv1.3", "TLSv1.1", "TLSv1"])? {
            "TLSv1.3" => &[&rustls::version::TLS13],
            _ => rustls::DEFAULT_VERSIONS,
        };
        let builder = ClientConfig::builder_with_provider(crypto_provider()).with_protocol_versions(versions);
        let builder = builder.map_err(|error| invalid(format!("ssl_min_protocol_version: {error}")))?;
        let is_required_by_default = is_required_by_default(settings);
        let mut system_authorities = None;
        if mode == SslMode::Require && credentials.authorities.is_none() {
            let advice = if is_required_by_default { ALTERNATIVES } else { "" };
            let authorities = trust_in(rustls_native_certs::load_native_certs().certs);
            system_authorities = Some(authorities.map_err(|error| invalid(format!("{error}{advice}")))?);
        }

        let tls = Self {
            mode,
            is_required_by_default,
            builder,
            system_authorities,
            checks_name: settings.text("sslmode").as_deref() != Some("verify-ca"),
            sends_name: settings.choice("sslsni", &["1", "0"])? == "1",
        };
        tls.configure(credentials)?;
        Ok(tls)
    }

    /// Reloads the files, and returns the configuration for a new connection.
    pub(crate) fn configure(&self, credentials: &Credentials) -> Result<MakeRustlsConnect, InvalidSetting> {
        let authorities = match &credentials.authorities {
            Some(file) => Some(trust_in(parse_authorities(&file.latest()))?),
            None => self.system_authorities.clone(),
        };
        let verifier = Verifier {
            authorities,
            checks_name: self.checks_name,
            algorithms: self.builder.crypto_provider().signature_verification_algorithms,
        };
        let builder = self
            .builder
            .clone()
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(verifier));

        let mut config = match &credentials.identity {
            Some(files) => {
                let (chain, key) = &*files.latest();
                let config = builder.with_client_auth_cert(chain.clone(), key.clone_key());
                config.map_err(invalid_identity)?
            }
            None => builder.with_no_client_auth(),
        };
        config.enable_sni = self.sends_name;
        // PostgreSQL requires this with `sslnegotiation=direct`.
        config.alpn_protocols = vec![b"postgresql".to_vec()];
        Ok(MakeRustlsConnect::new(config))
    }
}

/// Returns `password` together with the TLS files that `sslmode` uses.
pub(crate) fn load_files(settings: &Settings, password: Password) -> Result<Credentials, InvalidSetting> {
    let mode = ssl_mode(settings)?;
    let mut credentials = Credentials::new(password, None);
    if mode == SslMode::Require
        && let Some(file) = settings.authority_file()
    {
        let authorities = load_authorities("sslrootcert", file.as_ref());
        credentials.authorities = Some(authorities.map_err(|error| invalid(format!("sslrootcert={error}")))?);
    }
    if mode != SslMode::Disable
        && let Some(chain) = settings.get("sslcert")
    {
        let key = settings
            .get("sslkey")
            .ok_or_else(|| invalid("sslcert requires sslkey=FILE"))?;
        let provider = Arc::unwrap_or_clone(crypto_provider());
        let identity = load_identity("sslcert and sslkey", chain.as_ref(), key.as_ref(), provider);
        credentials.identity = Some(identity.map_err(invalid_identity)?);
    }
    Ok(credentials)
}

fn invalid_identity(error: impl std::fmt::Display) -> InvalidSetting {
    invalid(format!("cannot use sslcert and sslkey: {error}"))
}

/// Unlike psql, this crate does not send a password to an unverified remote host unless the settings allow it.
fn is_required_by_default(settings: &Settings) -> bool {
    settings.text("sslmode").is_none() && !settings.is_local()
}

/// Returns whether TLS is required. Unlike in psql, `require` checks the certificate.
fn ssl_mode(settings: &Settings) -> Result<SslMode, InvalidSetting> {
    if is_required_by_default(settings) {
        return Ok(SslMode::Require);
    }
    let name = settings.choice(
        "sslmode",
        &["prefer", "disable", "allow", "require", "verify-ca", "verify-full"],
    )?;
    match name {
        "disable" => Ok(SslMode::Disable),
        "allow" | "prefer" => Ok(SslMode::Prefer),
        // Public CAs are not enough without a hostname check, because anyone can get a certificate from them for some
        // name.
        "verify-ca" if settings.authority_file().is_none() => Err(invalid(
            "sslmode=verify-ca requires sslrootcert=FILE; for a public CA, use verify-full",
        )),
        _ => Ok(SslMode::Require),
    }
}

/// Returns `ring`, unless the application has selected another provider.
#[expect(deprecated, reason = "the alternative, aws-lc-rs, needs more build tools")]
fn crypto_provider() -> Arc<CryptoProvider> {
    let selected = CryptoProvider::get_default().cloned();
    selected.unwrap_or_else(|| Arc::new(rustls::crypto::ring::default_provider()))
}

/// Trusts the usable `certificates` as issuers and, like psql, as a server's own self-signed certificate. That includes
/// those of the system trust store.
fn trust_in(certificates: Vec<CertificateDer<'static>>) -> Result<Arc<ServerTrust>, InvalidSetting> {
    let mut trust = ServerTrust::new(&crypto_provider());
    let mut has_authority = false;
    for certificate in certificates {
        has_authority |= trust.add_configured(certificate).is_ok();
    }
    if !has_authority {
        return Err(invalid(
            "sslmode: no CA certificates found; set sslrootcert=FILE or SSL_CERT_FILE",
        ));
    }
    Ok(Arc::new(trust))
}

#[derive(Debug)]
struct Verifier {
    /// `None` accepts every certificate, for the modes that also accept a connection without TLS.
    authorities: Option<Arc<ServerTrust>>,
    checks_name: bool,
    algorithms: WebPkiSupportedAlgorithms,
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        chain: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        if let Some(authorities) = &self.authorities {
            authorities.verify_chain(certificate, chain, now)?;
            if self.checks_name {
                verify_server_name(&ParsedCertificate::try_from(certificate)?, name)?;
            }
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(message, certificate, signature, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, certificate, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}
