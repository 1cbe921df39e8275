//! Parsers for the values of options.

pub use ticketlock::config::values::*;
