//! Parses user-supplied files and values without leaking their secrets into error messages.
//!
//! This crate is an internal dependency of the Ticketlock server, `ticketlock-client` and `ticketlock-recipes`, not
//! intended for applications.
//!
//! Invariant: errors never include file contents. Other libraries quote their input in error messages, so those
//! messages are replaced, or redacted with [`without_values`].

#[cfg(feature = "credentials")]
pub mod credentials;
#[cfg(feature = "invitation")]
pub mod invitation;
#[cfg(feature = "log-thread")]
pub mod log_thread;
#[cfg(feature = "lookup")]
pub mod lookup;
mod pasted;
#[cfg(feature = "pem")]
pub mod pem;
mod secrets;
mod text;
#[cfg(feature = "trust")]
pub mod trust;
#[cfg(feature = "trust")]
pub mod validity;

pub use pasted::{PasteMistake, find_invisible, find_paste_mistake};
pub use secrets::{is_name, shown_path, without_secrets, without_values};
pub use text::{BYTES_MAX, NOT_UTF8, decode, decode_lossy, line_at, read, read_password, read_text};

/// The explanation for a duration for which [`has_months`] is true.
pub const MONTHS: &str = "M means months; use m for minutes";

/// True if a duration has the unit `M`, which people take for minutes.
#[must_use]
pub fn has_months(duration: &str) -> bool {
    duration
        .split(|letter: char| !letter.is_alphabetic())
        .any(|unit| unit == "M")
}
