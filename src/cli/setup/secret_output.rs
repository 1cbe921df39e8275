//! Prints an invitation or an access token to standard output.

use rustix::fs::{FileType, Mode, fchmod, fstat};

use crate::cli::output::{print_line, print_message};

/// Prints a secret that cannot be shown again. The error is a plain message, because the CLI treats a closed pipe as a
/// success everywhere else.
pub fn print_secret(secret: &str) -> Result<(), String> {
    protect_output();
    print_line(secret).map_err(|error| error.to_string())
}

/// If stdout is a world-readable regular file, as the shell usually creates with `>FILE`, makes it private. Any other
/// mode is deliberate: a service may read the file through its group.
fn protect_output() {
    let output = std::io::stdout();
    let is_public_file = fstat(&output).is_ok_and(|status| {
        let is_public = Mode::from_raw_mode(status.st_mode).contains(Mode::ROTH);
        is_public && FileType::from_raw_mode(status.st_mode) == FileType::RegularFile
    });
    if !is_public_file {
        return;
    }

    match fchmod(&output, Mode::RUSR | Mode::WUSR) {
        Ok(()) => print_message("changed the output file's mode to 600, because all users could read it"),
        Err(error) => print_message(&format!(
            "warning: failed to restrict the output file's permissions, so other users may be able to read the \
             secret: {error}"
        )),
    }
}
