//! Classifies errors by their text. The status code is not enough: etcd 3.4 and 3.5 use `Unknown` for some maintenance
//! RPCs, `etcd grpc-proxy` does so for reads and writes, and the HTTP/2 client passes on only the text of a failed
//! handshake.

use crate::hints;

/// Why a request failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cause {
    /// The cluster has reached its space quota. etcd can apply a write and still report this.
    Full,
    PermissionDenied,
    /// The requested revision is already compacted.
    Compacted,
    FutureRevision,
    PasswordRejected,
    AuthDisabled,
    /// A user or role has changed since etcd authenticated the request. The request had no effect.
    AuthChanged,
    TokenExpired,
    /// The request has neither a valid token nor a certificate that names a user.
    UserMissing,
    /// Either side has rejected the other's certificate, or the lack of one.
    CertificateRejected,
}

/// Order: the first match wins. An error can list the failures of several members, and a response from one of them
/// says more than a failed handshake with another.
const TEXTS: &[(&str, Cause)] = &[
    ("space exceeded", Cause::Full),
    ("permission denied", Cause::PermissionDenied),
    ("has been compacted", Cause::Compacted),
    ("future revision", Cause::FutureRevision),
    ("authentication failed", Cause::PasswordRejected),
    ("authentication is not enabled", Cause::AuthDisabled),
    ("revision of auth store is old", Cause::AuthChanged),
    ("revision in header is old", Cause::AuthChanged),
    ("invalid auth token", Cause::TokenExpired),
    ("user name is empty", Cause::UserMissing),
    ("invalid peer certificate", Cause::CertificateRejected),
    // A closed connection has no text of its own, so only our hint identifies it.
    (hints::CERTIFICATE_MISSING, Cause::CertificateRejected),
    (hints::CERTIFICATE_REJECTED, Cause::CertificateRejected),
];

/// Returns the cause that an error's text names, or `None` if no caller needs to tell it apart.
#[must_use]
pub fn cause_of(problem: &str) -> Option<Cause> {
    let found = TEXTS.iter().find(|(text, _)| problem.contains(text));
    found.map(|(_, cause)| *cause)
}

#[cfg(test)]
mod tests {
    use super::Cause::*;
    use super::*;

    /// Goal: each error is recognized in the forms in which etcd and its proxy send it.
    #[test]
    fn errors_are_classified() {
        for (problem, cause) in [
            ("etcdserver: mvcc: database space exceeded", Full),
            ("proxy:2379: etcdserver: mvcc: database space exceeded", Full),
            ("etcdserver: permission denied", PermissionDenied),
            ("auth: permission denied", PermissionDenied),
            ("etcdserver: mvcc: required revision has been compacted", Compacted),
            ("mvcc: required revision is a future revision", FutureRevision),
            (
                "etcdserver: authentication failed, invalid user ID or password",
                PasswordRejected,
            ),
            (
                "auth: authentication failed, password was given for no password user",
                PasswordRejected,
            ),
            ("etcdserver: authentication is not enabled", AuthDisabled),
            ("etcdserver: revision of auth store is old", AuthChanged),
            ("auth: revision in header is old", AuthChanged),
            ("etcdserver: invalid auth token", TokenExpired),
            ("auth: invalid auth token", TokenExpired),
            ("etcdserver: user name is empty", UserMissing),
            ("a:2379: invalid peer certificate: UnknownIssuer", CertificateRejected),
            (hints::CERTIFICATE_MISSING, CertificateRejected),
            (hints::CERTIFICATE_REJECTED, CertificateRejected),
            (
                "a:2379: invalid peer certificate: Expired; b:2379: auth: permission denied",
                PermissionDenied,
            ),
        ] {
            assert_eq!(cause_of(problem), Some(cause), "{problem}");
        }
    }

    /// Goal: outages and local errors are not mistaken for a rejection.
    #[test]
    fn other_errors_have_no_cause() {
        for problem in [
            "etcdserver: request timed out",
            "etcdserver: leader changed",
            "etcdserver: too many requests",
            "tcp connect error: Permission denied (os error 13)",
            hints::TLS_MISSING,
            hints::UNKNOWN_CA,
            hints::UNSUPPORTED_KEY,
        ] {
            assert_eq!(cause_of(problem), None, "{problem}");
        }
    }
}
