//! Tests of the memory store, the file store and the journal. `tests/databases` has those that need a database server.

mod contract;
mod file;
mod journal;
