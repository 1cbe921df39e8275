//! Tests of the stores, with real databases, and of the journal that most of them share.

mod contract;
mod file;
mod journal;

#[expect(dead_code, reason = "other test programs use more of it")]
#[path = "../support/databases.rs"]
mod databases;
#[expect(dead_code, reason = "other test programs use more of it")]
#[path = "../support/faulty_store.rs"]
mod faulty_store;
