//! Runs [`ticketlock_fuzz::configuration`] with libFuzzer.

#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| ticketlock_fuzz::configuration(bytes));
