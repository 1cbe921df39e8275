//! Runs [`ticketlock_fuzz::jwts`] with libFuzzer.

#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| ticketlock_fuzz::jwts(bytes));
