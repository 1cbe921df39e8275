//! The command line: [`args`] defines the subcommands and their options, and the other modules implement them.
//!
//! Results are written to standard output, and messages to standard error. [`exit`] defines the exit codes.

mod act;
mod args;
mod bench;
mod client;
mod completions;
mod exit;
mod invitation;
mod lock;
mod lookalikes;
mod output;
mod permissions;
mod read;
mod server;
mod settings;
mod setup;
mod signals;
mod standby;
mod supervisor;
mod system;
mod volume;

use std::io::Write as _;
use std::process::ExitCode;

use ticketlock_client::{ConnectFailure, Error};

use act::{by_number, drain, end_pause, forget, forget_server, freeze, hold, pool, queue};
use args::Command;
use args::connection::DEFAULT_ENDPOINT;
use exit::block_on;
use output::{Format, print_message};
use read::{health, history, state, wait, watch, why};
use server::{backups, create_store, partitions, serve, verify};
use settings::{Settings, list_problems};
use setup::{init, invite, join, new_token};
use supervisor::ipc;

/// Parses the arguments, and runs the subcommand.
pub fn main() -> ExitCode {
    // Start the supervisor before reading the configuration: it needs none, and must not fail on an invalid one.
    let first_argument = std::env::args_os().nth(1);
    if first_argument.is_some_and(|argument| argument == ipc::SUPERVISOR_ARGUMENT) {
        return supervisor::main().unwrap_or_else(report_error);
    }
    completions::handle_completion_request();

    let (args, mut settings) = match Settings::read(std::env::args_os().collect()) {
        Ok(read) => read,
        Err(error) => {
            // clap also returns the output of --help and --version as an error. That output belongs on stdout.
            let code = if error.use_stderr() { exit::USAGE } else { 0 };
            // Avoid `Error::print`, which would use colors if another crate in the build enables that clap feature.
            let text = error.to_string();
            let printed = if error.use_stderr() {
                std::io::stderr().write_all(text.as_bytes())
            } else {
                std::io::stdout().write_all(text.as_bytes())
            };
            return match printed {
                Ok(()) => ExitCode::from(code),
                Err(_) => ExitCode::FAILURE,
            };
        }
    };

    if let Command::Serve(args) = &args.command {
        let warnings = settings::image_addresses::warnings(args, &settings);
        settings.warnings.extend(warnings);
    }
    // `serve` reports its warnings and problems itself, together with those found in the files that it loads.
    if !matches!(args.command, Command::Serve(_)) {
        for warning in &settings.warnings {
            print_message(&format!("warning: {warning}"));
        }
        if !settings.problems.is_empty() {
            print_message(&list_problems(&settings.problems));
            return ExitCode::from(exit::USAGE);
        }
    }

    let remedy = volume::find_remedy(&args.command);
    let endpoint_notes = settings.explain_default_endpoint();
    block_on(run_in_partition(args.command, settings)).unwrap_or_else(|error| {
        let needs_endpoint_notes = failed_at_default_endpoint(&error);
        let code = report_error(error);
        if needs_endpoint_notes {
            for note in &endpoint_notes {
                print_message(note);
            }
        }
        if let Some(remedy) = remedy {
            print_message(&remedy);
        }
        code
    })
}

/// Runs a subcommand. If its key belongs to another keyspace partition, reruns it against that partition's servers.
async fn run_in_partition(command: Command, settings: Settings) -> anyhow::Result<ExitCode> {
    let mut result = run(command, settings).await;
    let mut redirects = client::Redirects::default();
    // Each run consumes its arguments, so they are parsed again.
    while let Err(error) = &result
        && let Some(client_error) = error.downcast_ref()
        && let Some(redirect) = redirects.follow(client_error)
        && let Ok((mut args, settings)) = Settings::read(std::env::args_os().collect())
        && let Some(server) = args.command.server_mut()
    {
        server.endpoint = redirect.endpoints;
        tokio::time::sleep(redirect.pause).await;
        result = run(args.command, settings).await;
    }

    if let Err(error) = &mut result
        && let Some(refusal) = error.downcast_mut::<Error>()
        && permissions::is_refusal(refusal)
        && let Ok((args, _)) = Settings::read(std::env::args_os().collect())
        && let Some(way_out) = permissions::way_out(args.command, refusal).await
        && let Error::Failed(failure) = refusal
    {
        failure.message = format!("{}. {way_out}", failure.message);
    }
    result
}

async fn run(command: Command, settings: Settings) -> anyhow::Result<ExitCode> {
    match command {
        Command::Serve(serve) => serve::run(*serve, settings).await,
        Command::Lock(mut lock) => {
            lock.is_grace_stated = !settings.is_default("grace");
            lock::run(lock, settings.is_default("endpoint")).await
        }
        Command::Renew(renew) => by_number::renew(renew).await,
        Command::Unlock(unlock) => by_number::unlock(unlock).await,
        Command::ForceUnlock(force) => by_number::force_unlock(force).await,
        Command::Wait(wait) => wait::wait_until_free(wait).await,
        Command::Revoke(revoke) => by_number::revoke(revoke).await,
        Command::Cancel(cancel) => queue::cancel(cancel).await,
        Command::Promote(promote) => queue::promote(promote).await,
        Command::Forget(args) => forget::run(args).await,
        Command::EndPause(args) => end_pause::run(args).await,
        Command::ForgetServer(args) => forget_server::run(args).await,
        Command::Freeze(args) => freeze::freeze(args).await,
        Command::Thaw(thaw) => freeze::thaw(thaw).await,
        Command::Freezes(list) => freeze::list(list).await,
        Command::Pool(args) => pool::run(args).await,
        Command::Hold(hold) => hold::hold(hold).await,
        Command::Extend(extend) => hold::extend(extend).await,
        Command::Release(release) => hold::release(release).await,
        Command::Ls(ls) => state::ls(ls).await,
        Command::Show(show) => state::show(show).await,
        Command::Why(why) => why::run(why).await,
        Command::History(history) => history::run(history).await,
        Command::Watch(watch) => watch::run(watch).await,
        Command::Drain(drain) => drain::run(drain).await,
        Command::Init(args) => init::run(&args).await,
        Command::Invite(args) => invite::run(&args).await,
        Command::Join(args) => join::run(args).await,
        Command::NewToken(token) => new_token::run(&token),
        Command::CreateStore(args) => create_store::run(&args).await,
        Command::Backup(backup) => backups::backup(backup).await,
        Command::Restore(restore) => backups::restore(restore).await,
        Command::Inspect(inspect) => backups::inspect(inspect).await,
        Command::Partitions(list) => partitions::list(list).await,
        Command::Move(args) => partitions::move_prefix(args).await,
        Command::Bench(bench) => bench::run(bench).await,
        Command::Verify(verify) => verify::run(verify).await,
        Command::Health(args) => health::run(args).await,
        Command::Version { output } => version(output),
        Command::Completions { shell } => completions::print_script(shell),
        Command::Man { dir } => completions::write_manual_pages(&dir),
    }
}

fn report_error(error: anyhow::Error) -> ExitCode {
    // A broken pipe is not a failure: the reader, such as `head`, has seen enough.
    if output::is_broken_pipe(&error) {
        return ExitCode::SUCCESS;
    }
    print_message(&format!("{error:#}{}", hint_for(&error)));
    exit::code_of_error(&error)
}

fn failed_at_default_endpoint(error: &anyhow::Error) -> bool {
    let Some(Error::Connect(failures)) = error.downcast_ref() else {
        return false;
    };
    failures.iter().any(|failure| failure.endpoint == DEFAULT_ENDPOINT)
}

/// Tells new users how to start a server, if none runs at the default address.
fn hint_for(error: &anyhow::Error) -> &'static str {
    let Some(Error::Connect(failures)) = error.downcast_ref() else {
        return "";
    };
    let is_missing = |failure: &ConnectFailure| failure.is_retryable && failure.endpoint == DEFAULT_ENDPOINT;
    if failures.iter().all(is_missing) {
        ". Start a server with `ticketlock serve`, connect to a shared one with `ticketlock join`, or set another \
         endpoint with --endpoint or in /etc/ticketlock/client.toml"
    } else {
        ""
    }
}

fn version(format: Format) -> anyhow::Result<ExitCode> {
    let version = env!("CARGO_PKG_VERSION");
    let mut stdout = std::io::stdout().lock();
    match format {
        Format::Table => writeln!(stdout, "ticketlock {version}")?,
        Format::Json => writeln!(stdout, "{}", serde_json::json!({ "version": version }))?,
    }
    Ok(ExitCode::SUCCESS)
}

#[cfg(test)]
mod tests {
    use ticketlock_client::{ConnectFailure, Error};

    use super::{DEFAULT_ENDPOINT, hint_for};

    /// Goal: only users who have not chosen a server are told how to start one.
    #[test]
    fn the_hint_is_for_the_default_address() {
        let hint = |endpoint: &str, is_retryable| {
            let failure = ConnectFailure {
                endpoint: endpoint.to_owned(),
                message: String::new(),
                is_retryable,
            };
            hint_for(&Error::Connect(vec![failure]).into())
        };
        assert!(hint(DEFAULT_ENDPOINT, true).contains("ticketlock serve"));
        assert_eq!(hint(DEFAULT_ENDPOINT, false), "");
        assert_eq!(hint("http://db1:8476", true), "");
    }
}
