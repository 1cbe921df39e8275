//! Commands that do not depend on the settings of the user who runs the tests.

use std::ffi::OsStr;
use std::net::Shutdown;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::{Command, Stdio};

use crate::built::binary;

/// Returns a command without the user's `SHELL` and `TICKETLOCK_*`. Use it for each program that is or starts a client
/// or a server.
pub fn isolated(program: impl AsRef<OsStr>) -> Command {
    crate::open_files::raise_limit();
    let mut command = Command::new(program);
    for (name, _) in std::env::vars_os() {
        if name.to_string_lossy().starts_with("TICKETLOCK_") {
            command.env_remove(name);
        }
    }
    // Without this variable, bash would set it to the user's login shell.
    command.env("SHELL", "/bin/sh");
    // Nobody can create this directory, so a server without `--store` fails instead of using the user's own store.
    command.env("XDG_STATE_HOME", "/proc/no-default-store");
    command
}

/// Returns a command for the program `ticketlock`.
pub fn ticketlock_command() -> Command {
    isolated(binary())
}

/// Returns `ticketlock serve` with these options. It uses free local ports, unless it gets `--listen` or `--http`.
pub fn serve_command(options: &[&str]) -> Command {
    let mut command = ticketlock_command();
    command.arg("serve").args(options);
    command.env("TICKETLOCK_LISTEN", "127.0.0.1:0");
    command.env("TICKETLOCK_HTTP", "127.0.0.1:0");
    command
}

/// Returns the path of `ticketlock` as one word of a shell script.
pub fn quoted_binary() -> String {
    format!("'{}'", binary().replace('\'', r"'\''"))
}

/// Returns an output that refuses each write. A pipe would work as long as a child of another test has its other end.
pub fn closed_output() -> Stdio {
    let (output, _reader) = UnixStream::pair().expect("sockets");
    output.shutdown(Shutdown::Write).expect("it is connected");
    OwnedFd::from(output).into()
}

/// Shifts the clocks of a command by an offset such as `+2d`.
///
/// This loads libfaketime itself. The command `faketime` fails if a killed process with the same id has left its files
/// in /dev/shm.
pub fn shift_clocks(command: &mut Command, offset: &str) {
    let library = format!(
        "/usr/lib/{}-linux-gnu/faketime/libfaketimeMT.so.1",
        std::env::consts::ARCH
    );
    assert!(Path::new(&library).exists(), "this test needs the package faketime");
    command.env("LD_PRELOAD", library).env("FAKETIME", offset);
}
