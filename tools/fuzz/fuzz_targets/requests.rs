//! Runs [`ticketlock_fuzz::requests`] with libFuzzer.

#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| ticketlock_fuzz::requests(bytes));
