//! Short tests that cause load. They have their own program, so that they do not delay tests that measure times.

mod bench;
mod sessions;
