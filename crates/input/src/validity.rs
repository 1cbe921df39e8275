//! Decides when a client or CA certificate is close enough to its expiry for a warning.

use rustls::pki_types::CertificateDer;
use x509_cert::Certificate;
use x509_cert::der::Decode as _;

const NOTICE_SECONDS_MAX: u64 = 14 * 24 * 60 * 60;
/// Limits the notice to a fraction of the lifetime, so that automatically renewed short-lived certificates cause no
/// warning.
const LIFETIME_DIVISOR: u64 = 10;

/// The validity period of a certificate, as Unix times in seconds.
#[derive(Clone, Copy, Debug)]
pub struct Validity {
    not_before: u64,
    /// The last second in which the certificate is valid.
    pub not_after: u64,
}

impl Validity {
    /// Returns `None` if the certificate cannot be parsed.
    #[must_use]
    pub fn of(certificate: &CertificateDer<'_>) -> Option<Self> {
        let validity = *Certificate::from_der(certificate).ok()?.tbs_certificate().validity();
        Some(Self {
            not_before: validity.not_before.to_unix_duration().as_secs(),
            not_after: validity.not_after.to_unix_duration().as_secs(),
        })
    }

    /// Returns true if the certificate has expired, or if less than 14 days and less than a tenth of its lifetime
    /// remain.
    #[must_use]
    pub fn is_expiring(self, now: u64) -> bool {
        let lifetime = self.not_after.saturating_sub(self.not_before);
        let notice = NOTICE_SECONDS_MAX.min(lifetime / LIFETIME_DIVISOR);
        self.not_after.checked_sub(now).is_none_or(|left| left < notice)
    }

    /// Returns "expires" or "expired", for a message that continues with the time.
    #[must_use]
    pub fn verb(self, now: u64) -> &'static str {
        if now > self.not_after { "expired" } else { "expires" }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Goal: the shorter of the two notice periods applies, and an expired certificate keeps its warning.
    #[test]
    fn both_conditions_must_hold() {
        const DAY: u64 = 24 * 60 * 60;
        for (lifetime, notice) in [(365 * DAY, 14 * DAY), (90 * DAY, 9 * DAY), (3600, 360), (0, 0)] {
            let not_after = 1000 + lifetime;
            let validity = Validity {
                not_before: 1000,
                not_after,
            };
            assert!(!validity.is_expiring(0));
            assert!(!validity.is_expiring(not_after - notice));
            assert!(validity.is_expiring(not_after - notice + 1));
            assert!(validity.is_expiring(not_after + lifetime + 1));
        }
    }
}
