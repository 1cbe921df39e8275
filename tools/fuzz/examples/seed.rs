//! Writes the seeds to `corpus/`, where the fuzzer reads them. Other files in `corpus/` remain unchanged.

use std::path::Path;
use std::{fs, io};

fn main() -> io::Result<()> {
    for (path, bytes) in ticketlock_fuzz::seeds::files() {
        let path = Path::new(env!("CARGO_MANIFEST_DIR")).join(path);
        fs::create_dir_all(path.parent().unwrap_or(&path))?;
        fs::write(path, bytes)?;
    }
    Ok(())
}
