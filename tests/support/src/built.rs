//! Finds the programs that cargo has built, and those that `scripts/prepare.sh` has installed.

use std::path::PathBuf;

/// Returns the folder of the profile, such as `target/debug`.
fn profile() -> PathBuf {
    let test = std::env::current_exe().expect("the path of the test program");
    let profile = test.ancestors().nth(5);
    profile
        .expect("the test program is in PROFILE/build/PACKAGE/HASH/out")
        .to_owned()
}

/// Returns the path of a file in the target folder.
pub fn in_target(path: &str) -> PathBuf {
    profile().with_file_name(path)
}

/// Returns the path of the program `ticketlock`. Cargo builds it for the tests of its package.
pub fn binary() -> String {
    profile().join("ticketlock").display().to_string()
}

/// Returns the path of an example.
pub fn example_path(name: &str) -> PathBuf {
    let path = profile().join("examples").join(name);
    let hint = "`cargo test` builds it. With `--test`, run `cargo build --workspace --examples` first";
    assert!(path.exists(), "{} does not exist: {hint}", path.display());
    path
}
