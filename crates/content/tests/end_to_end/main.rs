//! End-to-end tests: nodes that share content, with a real lock server, files and processes.

#![expect(clippy::expect_used, reason = "tests")]

mod churn;
mod concurrent_pulls;
mod digests;
mod environment;
mod file_storage;
mod maintenance;
mod oci_image;
mod repeated_requests;
mod restart;
mod retries;
mod runtimes;
mod service;
mod several_nodes;
mod startup;
mod update_delete;
mod writer;
