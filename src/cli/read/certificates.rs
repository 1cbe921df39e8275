//! Finds expiring certificates among the CLI's own TLS settings, which no server can watch.

use std::path::Path;

use rustls::RootCertStore;
use rustls::pki_types::CertificateDer;
use ticketlock::internals::system::clock::{rfc3339, unix_seconds};
use ticketlock_input::validity::Validity;
use ticketlock_input::{pem, shown_path};

use super::survey::Finding;
use crate::cli::args::connection::CredentialArgs;
use crate::cli::invitation::{self, INVITATION_VARIABLE};

/// Returns the findings about the client certificate and the configured CAs, if the connection to `url` uses them.
pub fn find_expiring(url: &str, credentials: &CredentialArgs) -> Vec<Finding> {
    if !url.to_ascii_lowercase().starts_with("https://") {
        return Vec::new();
    }
    let now = unix_seconds();
    let findings = [
        check_client_certificate(credentials, now),
        check_authorities(credentials, now),
    ];
    findings.into_iter().flatten().collect()
}

fn check_client_certificate(credentials: &CredentialArgs, now: u64) -> Option<Finding> {
    let path = credentials.cert.as_deref()?;
    // The server may not need the rest of the chain.
    let validity = Validity::of(read_again(path)?.first()?)?;
    validity.is_expiring(now).then(|| Finding {
        kind: "client_certificate_expiring",
        message: format!(
            "The client certificate in {} {} at {}. Renew it, because servers reject an expired one.",
            shown_path(path),
            validity.verb(now),
            rfc3339(validity.not_after)
        ),
    })
}

/// One lasting CA is enough, because a file contains both the old and the new one during a rotation.
fn check_authorities(credentials: &CredentialArgs, now: u64) -> Option<Finding> {
    let (source, mut authorities) = match &credentials.ca {
        Some(path) => (shown_path(path), read_again(path)?),
        None => {
            let authorities = invitation::from_variable()?.authorities();
            let authorities = authorities.into_iter().map(CertificateDer::from).collect();
            (INVITATION_VARIABLE.to_owned(), authorities)
        }
    };
    // Clients skip corrupt certificates.
    authorities.retain(|authority| RootCertStore::empty().add(authority.clone()).is_ok());

    let expiring = |authority| Validity::of(authority).filter(|validity| validity.is_expiring(now));
    let validities: Vec<Validity> = authorities.iter().map(expiring).collect::<Option<_>>()?;
    let last = validities.into_iter().max_by_key(|validity| validity.not_after)?;
    Some(Finding {
        kind: "ca_expiring",
        message: format!(
            "The last CA certificate in {source} {} at {}. Some clients, such as Python's, cannot connect with an \
             expired CA. Replace it; see docs/operate/certificates.md.",
            last.verb(now),
            rfc3339(last.not_after)
        ),
    })
}

/// Returns `None` for a pipe, which the client has already drained.
fn read_again(path: &Path) -> Option<Vec<CertificateDer<'static>>> {
    path.is_file().then(|| pem::certificates(path).ok())?
}
