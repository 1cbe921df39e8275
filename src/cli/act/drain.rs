//! The subcommand `ticketlock drain`, which stops a server.

use std::io::Write as _;
use std::process::ExitCode;
use std::time::Duration;

use rustix::process::Pid;
use serde_json::json;
use ticketlock_client::platform::{BootClock, Clock as _};
use ticketlock_client::{Client, Drained, Error, ServerInfo, ServerState, ServerStatus, Takeover};
use tokio::time::sleep;

use crate::cli::args::DrainArgs;
use crate::cli::client::operator_builder;
use crate::cli::output::servers::state_word;
use crate::cli::output::{Format, print_json, print_message, printable};
use crate::cli::{exit, system};

/// How often to check whether the server still responds.
const CHECK_EVERY: Duration = Duration::from_millis(50);
/// How long a switchover waits for a standby that has just started or caught up. The server needs up to a second to see
/// its report.
const NEW_REPORT_TIMEOUT: Duration = Duration::from_millis(1_500);
/// How long a switchover waits for a standby that was ready to report again, which it does every 2 s.
const NEXT_REPORT_TIMEOUT: Duration = Duration::from_secs(5);

/// Whether a standby can take over now.
enum Readiness {
    Ready,
    /// None of these known standbys has reported that it is ready.
    NotReady(Vec<ServerStatus>),
    Unknown,
}

/// Stops a server, and returns when it has exited.
pub async fn run(args: DrainArgs) -> anyhow::Result<ExitCode> {
    let endpoints = &args.connection.server.endpoint;
    if endpoints.len() != 1 {
        let problem = "several endpoints are configured, but `ticketlock drain` stops only one server; specify a single endpoint with --endpoint";
        return Err(Error::Argument(problem.to_owned()).into());
    }

    // Do not follow a standby's redirect, which would stop the active server instead.
    let client = operator_builder(&args.connection)
        .accept_standby(true)
        .connect()
        .await?;
    let obstacle = switchover_obstacle(&client.server_info().await?);
    if args.switchover
        && let Some(obstacle) = &obstacle
    {
        return Err(Error::Argument(format!("--switchover: nothing was stopped because {obstacle}")).into());
    }
    if args.switchover {
        match wait_for_standby(&client).await? {
            Readiness::Ready => {}
            Readiness::Unknown => print_message(
                "cannot tell whether a standby is ready because none has reported its status; stopping the server anyway",
            ),
            Readiness::NotReady(standbys) => {
                print_message(&printable(&refusal(&standbys)));
                if matches!(args.output, Format::Json) {
                    print_json(&json!({ "locks_kept": true, "taken_over": false, "active_server": null }))?;
                }
                return Ok(ExitCode::from(exit::NOT_ACQUIRED));
            }
        }
    }

    let by = client.owner().to_owned();
    let requested_at = BootClock.now();
    let drained = client.drain(&args.reason, &by).await?;
    wait_for_exit(&client, &drained, requested_at).await?;

    print_result(&drained, args.output)?;
    let expects_takeover = obstacle.is_none() || drained.takeover.is_some();
    if expects_takeover && let Some(problem) = takeover_problem(drained.takeover.as_ref()) {
        print_message(&printable(&problem));
        if args.switchover {
            return Ok(ExitCode::from(exit::UNAVAILABLE));
        }
    }
    Ok(ExitCode::SUCCESS)
}

/// Returns why no other server would take over from this one.
fn switchover_obstacle(info: &ServerInfo) -> Option<String> {
    let store = info.store.as_str();
    if matches!(store, "file" | "memory") {
        Some(format!(
            "this server uses the {store} store, which cannot have a standby; to stop it anyway, remove the option"
        ))
    } else if info.active_for.is_none() {
        Some("this server is a standby; run the command for the active server, or remove the option".to_owned())
    } else {
        None
    }
}

/// Waits briefly for a standby to report that it is ready. An earlier report does not count, because the standby may have
/// died since.
async fn wait_for_standby(client: &Client) -> Result<Readiness, Error> {
    let started = BootClock.now();
    loop {
        let waited = BootClock.now() - started;
        let info = client.server_info().await?;
        let standbys = Vec::from_iter(info.servers.into_iter().skip(1));

        let is_fresh = |standby: &ServerStatus| standby.report_age.is_some_and(|age| age <= waited);
        if standbys
            .iter()
            .any(|standby| standby.state == ServerState::Standby && is_fresh(standby))
        {
            return Ok(Readiness::Ready);
        }

        let may_be_ready =
            |standby: &ServerStatus| matches!(standby.state, ServerState::Standby | ServerState::Unknown);
        let timeout = if standbys.iter().any(may_be_ready) {
            NEXT_REPORT_TIMEOUT
        } else {
            NEW_REPORT_TIMEOUT
        };
        if waited >= timeout {
            let is_known = info.knows_servers && !standbys.is_empty();
            return Ok(if is_known {
                Readiness::NotReady(standbys)
            } else {
                Readiness::Unknown
            });
        }
        sleep(CHECK_EVERY).await;
    }
}

fn refusal(standbys: &[ServerStatus]) -> String {
    let describe = |standby: &ServerStatus| match standby.state {
        ServerState::Standby | ServerState::Unknown => format!("{} did not report", standby.host),
        state => format!("{} is {}", standby.host, state_word(state)),
    };
    format!(
        "--switchover: nothing was stopped because no standby is ready: {}. Retry when `ticketlock health` shows one as \
         STANDBY, or remove the option to stop this server anyway",
        Vec::from_iter(standbys.iter().map(describe)).join(", ")
    )
}

/// Returns the warning for an active server's drain, unless another server has taken over.
fn takeover_problem(takeover: Option<&Takeover>) -> Option<String> {
    let problem = match takeover {
        Some(Takeover::Completed { .. }) => return None,
        Some(Takeover::Started { server }) => {
            format!("{server} has started to take over, but was still loading the store after 3 s")
        }
        Some(Takeover::NotStarted) => {
            "no other server took over within 3 s, so locks cannot be granted or renewed until a server starts"
                .to_owned()
        }
        _ => "the server did not report whether another server took over".to_owned(),
    };
    Some(format!("{problem}; check the servers with `ticketlock health`"))
}

fn print_result(drained: &Drained, format: Format) -> std::io::Result<()> {
    let (taken_over, active_server) = match &drained.takeover {
        Some(Takeover::Completed { server }) => (Some(true), Some(server)),
        Some(Takeover::NotStarted) => (Some(false), None),
        _ => (None, None),
    };

    let mut stdout = std::io::stdout().lock();
    match format {
        Format::Json => {
            let result =
                json!({ "locks_kept": drained.kept, "taken_over": taken_over, "active_server": active_server });
            writeln!(stdout, "{result}")
        }
        Format::Table if drained.kept => {
            writeln!(stdout, "stopped; locks and queues are persisted in the store")?;
            match active_server {
                Some(server) => writeln!(stdout, "{} took over", printable(server)),
                None => Ok(()),
            }
        }
        Format::Table => writeln!(
            stdout,
            "stopped; all locks were lost because the server uses the memory store"
        ),
    }
}

/// Waits until the process of the drained server has exited. `requested_at` is the time of the request on the boot
/// clock.
async fn wait_for_exit(client: &Client, drained: &Drained, requested_at: Duration) -> anyhow::Result<()> {
    if ticketlock::internals::system::process::pid_space().is_some_and(|space| space == drained.pid_space)
        && let Some(pid) = i32::try_from(drained.pid).ok().and_then(Pid::from_raw)
    {
        return system::wait_for_exit(pid).await;
    }
    // The server runs on another machine or in another container. It has exited when nothing responds at its address,
    // or when the server there was started after the request.
    while client
        .server_info()
        .await
        .is_ok_and(|info| info.uptime >= BootClock.now() - requested_at)
    {
        sleep(CHECK_EVERY).await;
    }
    Ok(())
}
