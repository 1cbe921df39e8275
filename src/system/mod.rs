//! What the server takes from the operating system: the time, random numbers, process ids, and changes of files.

pub mod clock;
pub mod process;
pub mod random;
pub(crate) mod watched_files;
