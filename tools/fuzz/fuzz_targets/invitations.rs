//! Runs [`ticketlock_fuzz::invitations`] with libFuzzer.

#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| ticketlock_fuzz::invitations(bytes));
