//! The errors of settings and of connection attempts.

use std::error::Error;
use std::io;

use rustls::{AlertDescription, CertificateError};
use ticketlock_input::credentials::Password;
use tokio_postgres::error::SqlState;

/// A setting that cannot be used. The text names the setting and the alternative.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{0}")]
pub struct InvalidSetting(String);

pub(crate) fn invalid(problem: impl Into<String>) -> InvalidSetting {
    InvalidSetting(problem.into())
}

/// The error if no host has accepted a connection. The text describes each host.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{problem}")]
pub struct ConnectError {
    /// The least permanent of the problems of all hosts.
    pub kind: ConnectErrorKind,
    pub(crate) problem: String,
    /// True if another password may succeed.
    pub(crate) is_login_rejected: bool,
    /// See [`ConnectError::is_credential_error`].
    is_credential_error: bool,
}

/// The causes of a [`ConnectError`], from the least to the most permanent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ConnectErrorKind {
    /// The host does not respond, is starting or overloaded, or is a replica.
    Unavailable,
    /// The host responds, but does not match the settings. For example, its certificate is not trusted.
    Incompatible,
    /// The host refuses the user, the password or the name of the database.
    Denied,
}

impl ConnectError {
    pub(crate) fn unavailable(problem: impl ToString) -> Self {
        Self {
            kind: ConnectErrorKind::Unavailable,
            problem: problem.to_string(),
            is_login_rejected: false,
            is_credential_error: false,
        }
    }

    /// Returns true if a host has answered with SQLSTATE class 28, or if either side has rejected the other's
    /// certificate. That excludes PgBouncer's `08P01`, which can mean a wrong password or a full pool.
    #[must_use]
    pub fn is_credential_error(&self) -> bool {
        self.is_credential_error
    }

    /// Points out an empty password file if the login has failed.
    pub(crate) fn with_password_hint(mut self, password: &Password) -> Self {
        // If the database asks for a password and there is none, the library fails with this text and no error code.
        let is_about_login = self.is_login_rejected || self.problem.contains("password missing");
        if is_about_login && password.is_file_empty() {
            self.problem += " (the password file is empty; write the database user's password to it)";
        }
        self
    }

    /// Combines the errors of an attempt with TLS and of the following one without. `pg_hba.conf` often rejects one of
    /// the two whatever the credentials are, so they are only to blame if both attempts say so.
    pub(crate) fn join_fallback(self, plain: Self) -> Self {
        Self {
            is_credential_error: self.is_credential_error && plain.is_credential_error,
            ..Self::join(vec![self, plain])
        }
    }

    /// Combines the errors of several hosts or addresses.
    pub(crate) fn join(mut errors: Vec<Self>) -> Self {
        errors.dedup_by(|one, other| one.problem == other.problem);
        let kind = errors.iter().map(|error| error.kind).min();
        let is_login_rejected = errors.iter().any(|error| error.is_login_rejected);
        let is_credential_error = errors.iter().any(|error| error.is_credential_error);
        let problems: Vec<_> = errors.into_iter().map(|error| error.problem).collect();
        Self {
            kind: kind.unwrap_or(ConnectErrorKind::Unavailable),
            problem: problems.join("; "),
            is_login_rejected,
            is_credential_error,
        }
    }
}

impl From<tokio_postgres::Error> for ConnectError {
    fn from(error: tokio_postgres::Error) -> Self {
        let io = error.source().and_then(|cause| cause.downcast_ref::<io::Error>());
        let is_in = |classes: &[&str]| {
            let code = error.code().map_or("", SqlState::code);
            classes.iter().any(|class| code.starts_with(class))
        };
        let is_broken = error.is_closed() || io.is_some_and(|io| io.kind() != io::ErrorKind::InvalidData);
        // The SQLSTATE classes of a refusal are authorization (28), an unknown database (3D) and a missing privilege (42501). Those of
        // an outage are connection (08), resources (53), operator intervention (57) and system errors (58).
        let kind = if is_in(&["28", "3D", "42501"]) {
            ConnectErrorKind::Denied
        } else if is_broken || is_in(&["08", "53", "57", "58"]) {
            ConnectErrorKind::Unavailable
        } else {
            ConnectErrorKind::Incompatible
        };
        let tls = io.and_then(|io| io.get_ref()?.downcast_ref::<rustls::Error>());
        let advice = match tls {
            Some(rustls::Error::InvalidCertificate(cause)) => match cause {
                // rustls does not export the type of this cause.
                CertificateError::Other(other) if other.to_string().contains("UnsupportedCertVersion") => {
                    " (the database's certificate is X.509 version 1, which is not supported; reissue it with a \
                     subjectAltName, for example with `openssl x509 -req -extfile`)"
                }
                CertificateError::UnknownIssuer | CertificateError::BadSignature | CertificateError::Other(_) => {
                    " (add the database's CA certificate to the URL with sslrootcert=FILE)"
                }
                CertificateError::NotValidForNameContext { .. } => {
                    " (use a hostname that the certificate lists, or set sslmode=verify-ca&sslrootcert=FILE in the URL)"
                }
                _ => "",
            },
            _ => "",
        };
        let problem = describe(&error) + advice;
        // Poolers report a wrong password with various codes, PgBouncer as a protocol violation. So any error from the
        // server counts, unless it is overloaded, starting, shutting down or lacks the database.
        let is_login_rejected = error.as_db_error().is_some() && !is_in(&["53", "57", "3D"]);
        Self {
            kind,
            problem,
            is_login_rejected,
            is_credential_error: is_in(&["28"]) || tls.is_some_and(is_certificate_error),
        }
    }
}

fn is_certificate_error(error: &rustls::Error) -> bool {
    matches!(
        error,
        rustls::Error::InvalidCertificate(_)
            | rustls::Error::AlertReceived(
                AlertDescription::BadCertificate
                    | AlertDescription::CertificateExpired
                    | AlertDescription::CertificateRequired
                    | AlertDescription::CertificateRevoked
                    | AlertDescription::CertificateUnknown
                    | AlertDescription::UnknownCA
                    | AlertDescription::UnsupportedCertificate
            )
    )
}

/// Returns the message of the database, or the innermost cause.
#[must_use]
pub fn describe(error: &tokio_postgres::Error) -> String {
    if let Some(error) = error.as_db_error() {
        return format!("{} ({})", error.message(), error.code().code());
    }
    let mut cause: &dyn Error = error;
    while let Some(inner) = cause.source() {
        cause = inner;
    }
    cause.to_string()
}
