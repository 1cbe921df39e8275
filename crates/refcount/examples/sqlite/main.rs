//! Stores reference counts in a SQLite database: `cargo run -p ticketlock-refcount --example sqlite -- FILE NODE
//! RESOURCE` adds a reference of the node to the resource and prints all references. Run it several times with
//! different nodes.

use std::error::Error;
use std::io::Write as _;
use std::path::Path;

use storage::SqliteStorage;
use ticketlock_refcount::{Operation, OperationResult, RefCountManager};

mod storage;

fn main() -> Result<(), Box<dyn Error>> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [file, node, resource] = arguments.as_slice() else {
        return Err("usage: sqlite FILE NODE RESOURCE".into());
    };
    let counts = RefCountManager::new(SqliteStorage::open(Path::new(file))?);
    let mut out = std::io::stdout().lock();
    match counts.should_skip_operation(Operation::Pull, resource)? {
        Some(reason) => writeln!(out, "no need to pull {resource}: {reason}")?,
        None => writeln!(out, "no node has {resource} yet: acquire its lock and pull it")?,
    }
    let count = counts.update_ref_count(Operation::Pull, resource, node, OperationResult::Success)?;
    let nodes: Vec<&str> = count.nodes().collect();
    writeln!(out, "{resource} has {} references: {}", count.count(), nodes.join(", "))?;
    Ok(())
}

/// Goal: the SQLite storage passes the test suite with a separate connection for each handle.
#[test]
fn sqlite_storage_passes_contract() {
    let folder = tempfile::tempdir().expect("a temporary directory");
    let file = folder.path().join("counts.db");
    ticketlock_refcount::contract::check_storage(|| SqliteStorage::open(&file).expect("opened"));
}
