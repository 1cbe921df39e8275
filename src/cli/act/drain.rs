//! The subcommand `ticketlock drain`, which stops a server.

use std::io::Write as _;
use std::process::ExitCode;
use std::time::Duration;

use rustix::process::Pid;
use serde_json::json;
use ticketlock_client::platform::{BootClock, Clock as _};
use ticketlock_client::{Client, Drained, Error, ServerInfo, Takeover};
use tokio::time::sleep;

use crate::cli::args::DrainArgs;
use crate::cli::client::operator_builder;
use crate::cli::output::{Format, print_message, printable};
use crate::cli::{exit, system};

/// How often to check whether the server still responds.
const CHECK_EVERY: Duration = Duration::from_millis(50);

/// Stops a server, and returns when it has exited.
pub async fn run(args: DrainArgs) -> anyhow::Result<ExitCode> {
    let endpoints = &args.connection.server.endpoint;
    if endpoints.len() != 1 {
        let problem =
            "--endpoint lists multiple servers, but `ticketlock drain` stops only one; specify a single endpoint";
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
