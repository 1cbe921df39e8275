//! The limit of open files, which all tests of one program share.

use rustix::process::{Resource, getrlimit, setrlimit};

/// The highest limit that each version of macOS accepts. Its default of 256 is too low for many servers side by side.
const WANTED: u64 = 10_240;

/// Raises a low limit of this process, as far as that is allowed.
pub(crate) fn raise_limit() {
    let mut limit = getrlimit(Resource::Nofile);
    if limit.current.is_some_and(|current| current < WANTED) {
        limit.current = Some(limit.maximum.unwrap_or(WANTED).min(WANTED));
        setrlimit(Resource::Nofile, limit).expect("the hard limit allows it");
    }
}
