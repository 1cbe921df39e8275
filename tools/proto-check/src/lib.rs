//! The build script of this package checks the code of the .proto files in `make lint`, and writes it in
//! `make generate`.
//!
//! The generator takes long to compile, so `cargo test` compares its inputs and outputs with `SHA256SUMS` instead.
