//! Generates load on a server through the public client, records what the clients observe, and checks it.
//!
//! Both `ticketlock verify` and the simulation run these workers, so they find the same defects. Nothing in this crate
//! reads a clock or uses randomness of its own: the caller provides a clock and seeds.

mod controls;
mod jobs;
mod load_client;
mod random;
mod recorder;
mod worker;

pub use controls::Controls;
pub use jobs::Jobs;
pub use load_client::LoadClient;
pub use random::Random;
pub use recorder::{CheckReport, FoundViolation, Recorder, RequestRecorder};
pub use worker::{Worker, Workload};
