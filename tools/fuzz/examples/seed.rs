//! Writes the seeds to `corpus/`, where the fuzzer reads them. `tests/replay.rs` uses them without files.
//!
//! The seeds are the same in each run, and the name of a seed describes its content. Other files in `corpus/` remain unchanged.

#[path = "seed/configuration.rs"]
mod configuration;
#[path = "seed/records.rs"]
mod records;
#[path = "seed/requests.rs"]
mod requests;

use std::path::{Path, PathBuf};
use std::{fs, io};

/// The name and the content of a file.
type Seed = (&'static str, Vec<u8>);

/// Returns the path of each seed in this package, `corpus/TARGET/NAME`, and its content.
pub(crate) fn files() -> Vec<(PathBuf, Vec<u8>)> {
    let targets = [
        ("records", records::seeds()),
        ("requests", requests::seeds()),
        ("configuration", configuration::seeds()),
    ];
    let files = targets.into_iter().flat_map(|(target, seeds)| {
        let folder = Path::new("corpus").join(target);
        seeds.into_iter().map(move |(name, bytes)| (folder.join(name), bytes))
    });
    files.collect()
}

fn main() -> io::Result<()> {
    for (path, bytes) in files() {
        let path = Path::new(env!("CARGO_MANIFEST_DIR")).join(path);
        fs::create_dir_all(path.parent().unwrap_or(&path))?;
        fs::write(path, bytes)?;
    }
    Ok(())
}
