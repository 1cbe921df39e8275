//! The first inputs of each fuzz target. They are the same in each run, and the name of a seed describes its content.

mod configuration;
mod invitations;
mod jwts;
mod records;
mod requests;

use std::path::{Path, PathBuf};

/// Returns the path of each seed in this package, `corpus/TARGET/NAME`, and its content.
pub fn files() -> Vec<(PathBuf, Vec<u8>)> {
    let targets = [
        ("records", records::seeds()),
        ("requests", requests::seeds()),
        ("configuration", configuration::seeds()),
        ("invitations", invitations::seeds()),
        ("jwts", jwts::seeds()),
    ];
    let files = targets.into_iter().flat_map(|(target, seeds)| {
        let folder = Path::new("corpus").join(target);
        seeds.into_iter().map(move |(name, bytes)| (folder.join(name), bytes))
    });
    files.collect()
}
