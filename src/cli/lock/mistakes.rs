//! Finds arguments of `ticketlock lock` that are valid, but probably a mistake.

use std::env;
use std::ffi::OsString;
use std::path::Path;

use rustix::fs::{Access, access};
use ticketlock_client::Error;

use crate::cli::args::LockArgs;
use crate::cli::output::print_message;

/// Words that start a command line in a shell, but need not exist as programs.
const SHELL_WORDS: [&str; 5] = ["command", "eval", "exec", "source", "time"];
const JOB_OPTIONS: [&str; 3] = ["--every", "--once", "--sequence"];

/// Fails if the command would run under the wrong key, or never run again. Warns about a harmless mistake.
pub fn check(args: &LockArgs) -> Result<(), Error> {
    let missing_key = is_key_missing(args).then_some(
        "there is no key before --, so the command's first word would be used as the key. Put the key before --; if \
         it comes from a variable, check that the variable is set",
    );
    args.literal.reject("key", &args.key, missing_key)?;
    if let Some(id) = &args.once {
        args.literal.check_job_id(id)?;
    }

    let is_blank = |text: &OsString| text.as_encoded_bytes().trim_ascii().is_empty();
    if args.shell_command.as_ref().is_some_and(is_blank) {
        let problem = "-c: the command is empty; if it comes from a variable, check that the variable is set";
        return Err(Error::Argument(problem.to_owned()));
    }
    if let Some(option) = find_job_option_in_command(args) {
        return Err(Error::Argument(format!(
            "{option} follows the command, so it would be passed to the command and the job would run every time. Move \
             it before the command or, if it is the command's own option, put -- before the command"
        )));
    }

    if args.capacity.is_some() && args.permits().is_none() {
        print_message(
            "warning: --capacity has no effect because --exclusive, --once and --sequence take an exclusive lock",
        );
    }
    Ok(())
}

/// Returns true if the key was probably omitted, as in `lock -- make all`, so that the program name was parsed as the
/// key. Scripts also put a key after `--` on purpose, in case it starts with a hyphen, but such a key rarely names a
/// program.
fn is_key_missing(args: &LockArgs) -> bool {
    let words_after_separator = env::args_os().skip_while(|word| word != "--").skip(1).count();
    let is_key_after_separator = !args.command.is_empty() && words_after_separator > args.command.len();
    is_key_after_separator && (SHELL_WORDS.contains(&args.key.as_str()) || is_program(&args.key))
}

/// Returns an option that makes a job skippable, if it stands with its value in a command that no `--` introduces.
fn find_job_option_in_command(args: &LockArgs) -> Option<&'static str> {
    if env::args_os().any(|word| word == "--") {
        return None;
    }
    let words = Vec::from_iter(args.command.iter().map(|word| word.to_string_lossy()));
    JOB_OPTIONS.into_iter().find(|option| {
        let has_attached_value = words.iter().any(|word| word.starts_with(&format!("{option}=")));
        let mut pairs = words.iter().zip(words.iter().skip(1));
        has_attached_value || pairs.any(|(name, value)| name == option && !value.starts_with('-'))
    })
}

fn is_program(name: &str) -> bool {
    let is_executable = |path: &Path| path.is_file() && access(path, Access::EXEC_OK).is_ok();
    if name.contains('/') {
        return is_executable(Path::new(name));
    }
    let folders = env::var_os("PATH").unwrap_or_else(|| "/bin:/usr/bin".into());
    env::split_paths(&folders).any(|folder| is_executable(&folder.join(name)))
}
