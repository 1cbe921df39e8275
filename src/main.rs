//! The program `ticketlock`: the server, and commands for shells and scripts.
//!
//! The commands talk to a server only through the public client library, so other programs can do the same.

mod cli;

// The static program of a release only has the feature so that it shares the compiled library with the other one.
#[cfg(all(feature = "jemalloc", not(all(target_env = "gnu", target_feature = "crt-static"))))]
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

fn main() -> std::process::ExitCode {
    cli::main()
}
