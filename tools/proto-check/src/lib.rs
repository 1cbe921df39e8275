//! The build script of this package lets `cargo test --workspace` check the generated code.
//!
//! The feature `generate` of `ticketlock-proto` does the same, but cargo would then compile the server a second time.
