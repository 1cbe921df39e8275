//! Database credentials whose files can be rotated while the process runs. Not part of the stable interface.
//!
//! All connections to a database share one [`Credentials`], and reload its files before they log in.
//!
//! Invariant: a file that has become missing or invalid never replaces its last good contents.

mod password;
mod reloadable;

use std::path::Path;
use std::sync::LazyLock;

use rustls::RootCertStore;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};

use crate::log_thread::LogThread;
use crate::{pem, shown_path};
pub use password::{Password, PasswordBytes};
pub use reloadable::Reloadable;

/// Logins run on the threads that renew the leases of `ticketlock-recipes`, which a blocked log must not delay.
static LOG: LazyLock<LogThread> =
    LazyLock::new(|| LogThread::new(|count| tracing::warn!(count, "dropped log records about database credentials")));

/// A client certificate chain and its private key.
pub type Identity = (Vec<CertificateDer<'static>>, PrivateKeyDer<'static>);

/// The password and the TLS files for one database.
pub struct Credentials {
    pub password: Password,
    /// The trusted CAs as PEM. `None` if no CA file is in use.
    pub authorities: Option<Reloadable<Vec<u8>>>,
    pub identity: Option<Reloadable<Identity>>,
}

impl Credentials {
    #[must_use]
    pub fn new(password: Password, authorities: Option<Reloadable<Vec<u8>>>) -> Self {
        Self {
            password,
            authorities,
            identity: None,
        }
    }

    /// Reloads all files.
    ///
    /// # Errors
    /// Describes each file that cannot be used. The other files are still reloaded.
    pub fn reload(&self) -> Result<(), String> {
        let results = [
            self.password.reload(),
            self.authorities.as_ref().map_or(Ok(()), Reloadable::reload),
            self.identity.as_ref().map_or(Ok(()), Reloadable::reload),
        ];
        let problems: Vec<_> = results.into_iter().filter_map(Result::err).collect();
        if problems.is_empty() {
            Ok(())
        } else {
            Err(problems.join("; "))
        }
    }

    /// Returns a copy with the accepted password and the loaded certificates. It reads no files, and its logins do not
    /// affect the original.
    #[must_use]
    pub fn snapshot(&self) -> Self {
        let copy_identity = |files: &Reloadable<Identity>| {
            let (chain, key) = &*files.loaded();
            Reloadable::fixed((chain.clone(), key.clone_key()))
        };
        let copy_authorities = |file: &Reloadable<Vec<u8>>| Reloadable::fixed(Vec::clone(&file.loaded()));
        Self {
            password: Password::fixed(self.password.accepted()),
            authorities: self.authorities.as_ref().map(copy_authorities),
            identity: self.identity.as_ref().map(copy_identity),
        }
    }

    /// Returns how many changes have been loaded so far.
    #[must_use]
    pub fn changes(&self) -> u64 {
        let authorities = self.authorities.as_ref().map_or(0, Reloadable::changes);
        let identity = self.identity.as_ref().map_or(0, Reloadable::changes);
        self.password.changes() + authorities + identity
    }
}

/// Loads a file with CA certificates. `setting` names it in warnings.
///
/// # Errors
/// If the file contains no certificate.
pub fn load_authorities(setting: &str, path: &Path) -> Result<Reloadable<Vec<u8>>, String> {
    let read = |[path]: [&Path; 1]| pem::certificates_as_text(path).map_err(|error| error.to_string());
    let check = |[path]: [&Path; 1], text: &Vec<u8>| {
        let is_damaged = |certificate| RootCertStore::empty().add(certificate).is_err();
        match parse_authorities(text).into_iter().position(is_damaged) {
            Some(index) => Err(format!("{}: certificate {} is corrupt", shown_path(path), index + 1)),
            None => Ok(()),
        }
    };
    Reloadable::load(setting, [path], read, check)
}

/// Returns the certificates in a value of [`Credentials::authorities`].
#[must_use]
pub fn parse_authorities(text: &[u8]) -> Vec<CertificateDer<'static>> {
    CertificateDer::pem_slice_iter(text).flatten().collect()
}

/// Loads a client certificate and its key, which are only ever replaced together. `setting` names them in warnings.
///
/// # Errors
/// If a file is invalid, or the certificate does not belong to the key.
pub fn load_identity(
    setting: &str,
    chain: &Path,
    key: &Path,
    provider: CryptoProvider,
) -> Result<Reloadable<Identity>, String> {
    let read = move |[chain, key]: [&Path; 2]| pem::identity(chain, key, &provider).map_err(|error| error.to_string());
    let check = |[path, _]: [&Path; 2], (chain, _): &Identity| {
        // Only check the leaf certificate, because the database may not need the rest of the chain.
        let own_certificate = chain.get(..1).unwrap_or_default();
        pem::find_expired(path, own_certificate).map_or(Ok(()), Err)
    };
    Reloadable::load(setting, [chain, key], read, check)
}
