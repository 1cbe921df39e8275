//! Rejects servers that are too old for this client. They would silently ignore options such as `permits` and
//! `lock_delay`.

use crate::error::Error;

/// The first server version that this client supports.
pub(crate) const OLDEST: &str = "0.12.0";

/// Fails with `SERVER_TOO_OLD` if the server at `endpoint` reports a `version` older than [`OLDEST`].
pub(crate) fn check(endpoint: &str, version: &str) -> Result<(), Error> {
    if is_too_old(version) {
        return Err(Error::server_too_old(endpoint, version, OLDEST));
    }
    Ok(())
}

/// A version in an unknown format passes, because every unsupported server reports a well-formed one.
fn is_too_old(version: &str) -> bool {
    major_and_minor(version).is_some_and(|numbers| Some(numbers) < major_and_minor(OLDEST))
}

fn major_and_minor(version: &str) -> Option<(u64, u64)> {
    let mut numbers = version.split('.').map(|number| number.parse().ok());
    Some((numbers.next()??, numbers.next()??))
}

#[cfg(test)]
mod tests {
    use super::is_too_old;

    #[test]
    fn versions_are_compared_by_number() {
        for version in ["0.2.0", "0.9.9", "0.11.0", "0.11.12-rc.1"] {
            assert!(is_too_old(version), "{version}");
        }
        for version in [
            "0.12.0",
            "0.12.0-rc.1",
            "0.12.1+build.5",
            "0.100.0",
            "1.0.0-beta",
            "1.2.0",
            "nightly",
            "",
        ] {
            assert!(!is_too_old(version), "{version}");
        }
    }
}
