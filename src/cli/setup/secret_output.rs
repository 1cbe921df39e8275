//! Prints an invitation or an access token to standard output.

use rustix::fs::{FileType, Mode, fchmod, fstat};

use crate::cli::output::{print_line, print_message};

/// Prints a secret that cannot be shown again. The error is a plain message, because the CLI treats a closed pipe as a
/// success everywhere else.
pub fn print_secret(secret: &str) -> Result<(), String> {
    protect_output();
    print_line(secret).map_err(|error| error.to_string())
}

/// If stdout is a regular file, makes it private. With `>FILE`, the shell usually creates a world-readable file.
fn protect_output() {
    let output = std::io::stdout();
    let is_open_file = fstat(&output).is_ok_and(|status| {
        let is_open = Mode::from_raw_mode(status.st_mode).intersects(Mode::RWXG | Mode::RWXO);
        is_open && FileType::from_raw_mode(status.st_mode) == FileType::RegularFile
    });
    if is_open_file && let Err(error) = fchmod(&output, Mode::RUSR | Mode::WUSR) {
        print_message(&format!(
            "warning: failed to restrict the output file's permissions, so other users may be able to read the \
             secret: {error}"
        ));
    }
}
