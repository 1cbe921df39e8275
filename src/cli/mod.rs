//! The command line: [`args`] defines the subcommands and their options, and the other modules implement them.
//!
//! Results are written to standard output, and messages to standard error. [`exit`] defines the exit codes.

mod acquire;
mod args;
mod bench;
mod cleanup;
mod completions;
mod connections;
mod drain;
mod exit;
mod history;
mod hold;
mod ipc;
mod key_completion;
mod lock;
mod new_token;
mod output;
mod partitions;
mod processes;
mod query;
mod serve;
mod server_args;
mod settings;
mod shown_command;
mod signals;
mod store;
mod supervised_command;
mod supervisor;
mod token;
mod values;
mod verify;
mod waiting;
mod watch;
mod why;
mod witness;

use std::future::Future;
use std::io::Write as _;
use std::process::ExitCode;

use ticketlock_client::{Client, ClientBuilder, ConnectFailure, Error};

use args::Command;
use output::Format;
use server_args::{ConnectionArgs, DEFAULT_ENDPOINT, ServerArgs};
use settings::{Settings, list_problems};

/// Parses the arguments, and runs the subcommand.
pub fn main() -> ExitCode {
    // The supervisor has no settings, and must not fail because of them.
    if std::env::args_os()
        .nth(1)
        .is_some_and(|it| it == ipc::SUPERVISOR_ARGUMENT)
    {
        return supervisor::main().unwrap_or_else(report_error);
    }
    completions::handle_completion_request();
    let (args, settings) = match Settings::read(std::env::args_os().collect()) {
        Ok(read) => read,
        Err(error) => {
            // The parser also returns the texts of --help and --version as errors, but prints them to standard output.
            let code = if error.use_stderr() { exit::USAGE } else { 0 };
            return error.print().map_or(ExitCode::FAILURE, |()| ExitCode::from(code));
        }
    };
    if !matches!(args.command, Command::Serve(_)) {
        settings
            .warnings
            .iter()
            .for_each(|warning| print_message(&format!("warning: {warning}")));
        if !settings.problems.is_empty() {
            print_message(&list_problems(&settings.problems));
            return ExitCode::from(exit::USAGE);
        }
    }
    block_on(run_in_partition(args.command, settings)).unwrap_or_else(report_error)
}

/// Runs a command. If its key belongs to another partition, runs it again with the servers of that one.
async fn run_in_partition(command: Command, settings: Settings) -> anyhow::Result<ExitCode> {
    let (mut result, mut redirects) = (run(command, settings).await, partitions::Redirects::default());
    while let Some(error) = result.as_ref().err().and_then(|error| error.downcast_ref())
        && let Some((endpoints, pause)) = redirects.follow(error)
        && let Ok((mut args, settings)) = Settings::read(std::env::args_os().collect())
        && let Some(server) = args.command.server_mut()
    {
        server.endpoint = endpoints;
        tokio::time::sleep(pause).await;
        result = run(args.command, settings).await;
    }
    result
}

async fn run(command: Command, settings: Settings) -> anyhow::Result<ExitCode> {
    match command {
        Command::Serve(serve) => serve::run(*serve, settings).await,
        Command::Lock(lock) => lock::run(lock, settings.is_default("endpoint")).await,
        Command::Renew(renew) => token::renew(renew).await,
        Command::Unlock(unlock) => token::unlock(unlock).await,
        Command::ForceUnlock(force) => token::force_unlock(force).await,
        Command::Wait(wait) => waiting::wait_until_free(wait).await,
        Command::Revoke(revoke) => token::revoke(revoke).await,
        Command::Cancel(cancel) => token::cancel(cancel).await,
        Command::Hold(hold) => hold::hold(hold).await,
        Command::Extend(extend) => hold::extend(extend).await,
        Command::Release(release) => hold::release(release).await,
        Command::Ls(ls) => query::ls(ls).await,
        Command::Show(show) => query::show(show).await,
        Command::Why(why) => why::run(why).await,
        Command::History(history) => history::run(history).await,
        Command::Watch(watch) => watch::run(watch).await,
        Command::Drain(drain) => drain::run(drain).await,
        Command::NewToken(token) => new_token::run(&token),
        Command::Backup(backup) => store::backup(backup).await,
        Command::Restore(restore) => store::restore(restore).await,
        Command::Inspect(inspect) => store::inspect(inspect).await,
        Command::Partitions(list) => partitions::list(list).await,
        Command::Move(args) => partitions::move_prefix(args).await,
        Command::Bench(bench) => bench::run(bench).await,
        Command::Verify(verify) => verify::run(verify).await,
        Command::Health(health) => query::health(health).await,
        Command::Version { output } => version(output),
        Command::Completions { shell } => completions::print_script(shell),
        Command::Man { dir } => completions::write_manual_pages(&dir),
    }
}

fn report_error(error: anyhow::Error) -> ExitCode {
    // It is no failure if the reader has closed our output, for example `head`.
    if output::is_broken_pipe(&error) {
        return ExitCode::SUCCESS;
    }
    print_message(&format!("{error:#}{}", hint_for(&error)));
    exit::code_of_error(&error)
}

/// Tells new users how to start a server, if none runs at the default address.
fn hint_for(error: &anyhow::Error) -> &'static str {
    let Some(Error::Connect(failures)) = error.downcast_ref() else {
        return "";
    };
    let is_missing = |it: &ConnectFailure| it.is_retryable && it.endpoint == DEFAULT_ENDPOINT;
    if failures.iter().all(is_missing) {
        ". Start one with `ticketlock serve`, or name another with --endpoint or in /etc/ticketlock/client.toml"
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

/// Prints a message for people to standard error.
fn print_message(text: &str) {
    // Write the whole line in one call, so that it is not mixed with lines of other processes.
    let _ = std::io::stderr()
        .lock()
        .write_all(format!("ticketlock: {text}\n").as_bytes());
}

fn block_on(work: impl Future<Output = anyhow::Result<ExitCode>>) -> anyhow::Result<ExitCode> {
    tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .build()?
        .block_on(work)
}

/// Returns a builder for a client with the endpoint and owner from the arguments.
fn client_builder(connection: &ConnectionArgs) -> Result<ClientBuilder, Error> {
    let owner = connection.owner.clone().unwrap_or_else(default_owner);
    Ok(builder_without_owner(&connection.server)?.owner(owner))
}

/// Returns a builder for commands that only need the socket for operators. It ignores the token, which could be invalid.
fn operator_builder(connection: &ConnectionArgs) -> ClientBuilder {
    let owner = connection.owner.clone().unwrap_or_else(default_owner);
    let builder = Client::builder().endpoints(connection.server.endpoint.iter().cloned());
    connection.server.credentials.apply_tls(builder).owner(owner)
}

fn builder_without_owner(server: &ServerArgs) -> Result<ClientBuilder, Error> {
    let builder = Client::builder().endpoints(server.endpoint.iter().cloned());
    server.credentials.apply(builder)
}

/// Connects for calls that do not need an owner.
async fn connect_without_owner(server: &ServerArgs) -> anyhow::Result<Client> {
    Ok(builder_without_owner(server)?.connect().await?)
}

async fn connect(connection: &ConnectionArgs) -> anyhow::Result<Client> {
    Ok(client_builder(connection)?.connect().await?)
}

/// Returns `USER@HOST` for the current user.
fn default_owner() -> String {
    // The variable USER is not reliable: it is wrong with sudo, and missing in cron jobs and containers.
    let user = whoami::username().unwrap_or_else(|_| format!("uid{}", rustix::process::geteuid().as_raw()));
    let owner = format!("{user}@{}", host_name());
    owner.chars().filter(|it| !it.is_control()).take(128).collect()
}

fn host_name() -> String {
    rustix::system::uname().nodename().to_string_lossy().into_owned()
}

#[cfg(test)]
mod tests {
    use ticketlock_client::{ConnectFailure, Error};

    use super::{DEFAULT_ENDPOINT, hint_for};

    /// Goal: only users who have not chosen a server are told how to start one.
    #[test]
    fn the_hint_is_for_the_default_address() {
        let hint = |endpoint: &str, is_retryable| {
            let (endpoint, message) = (endpoint.to_owned(), String::new());
            let failure = ConnectFailure {
                endpoint,
                message,
                is_retryable,
            };
            hint_for(&Error::Connect(vec![failure]).into())
        };
        assert!(hint(DEFAULT_ENDPOINT, true).contains("ticketlock serve"));
        assert_eq!(hint(DEFAULT_ENDPOINT, false), "");
        assert_eq!(hint("http://db1:8476", true), "");
    }
}
