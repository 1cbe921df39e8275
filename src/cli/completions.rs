//! Shell completion and manual pages, which are generated from the definitions in [`args`](super::args).

use std::io::Write as _;
use std::path::Path;
use std::process::ExitCode;

use anyhow::Context as _;
use clap::CommandFactory as _;
use clap_complete::env::{CompleteEnv, Shells};

use super::args::Args;

/// The completion scripts run `ticketlock` with this variable, set to the name of the shell, to get the candidates.
const REQUEST_VARIABLE: &str = "TICKETLOCK_COMPLETE";

/// If a completion script runs this program, prints the candidates and exits.
pub fn handle_completion_request() {
    CompleteEnv::with_factory(Args::command)
        .var(REQUEST_VARIABLE)
        .complete();
}

/// Prints the completion script for a shell.
pub fn print_script(shell: clap_complete::Shell) -> anyhow::Result<ExitCode> {
    let shells = Shells::builtins();
    let completer = shells
        .completer(&shell.to_string())
        .context("completion is not supported for this shell")?;
    let mut script = Vec::new();
    completer.write_registration(REQUEST_VARIABLE, "ticketlock", "ticketlock", "ticketlock", &mut script)?;
    // Lets bash complete file names if there are no other candidates, for example in the command of `lock`.
    let script = String::from_utf8(script)?.replace("-o bashdefault", "-o bashdefault -o default");
    std::io::stdout().lock().write_all(script.as_bytes())?;
    Ok(ExitCode::SUCCESS)
}

/// Writes a manual page for each subcommand.
pub fn write_manual_pages(dir: &Path) -> anyhow::Result<ExitCode> {
    std::fs::create_dir_all(dir)
        .and_then(|()| clap_mangen::generate_to(Args::command(), dir))
        .with_context(|| format!("failed to write the man pages to {}", dir.display()))?;
    Ok(ExitCode::SUCCESS)
}
