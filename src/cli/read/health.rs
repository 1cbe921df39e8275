//! The `ticketlock health` subcommand, which checks the active server, and reports the state of every other server and
//! the warnings of all endpoints.

use std::process::ExitCode;
use std::time::Duration;

use futures_util::future::join_all;
use serde_json::{Value, json};
use ticketlock_client::{Client, Error, ServerInfo, ServerStatus, ServerWarning};
use ticketlock_input::without_secrets;

use super::certificates;
use super::survey::{self, Answer, Finding};
use crate::cli::args::HealthArgs;
use crate::cli::args::connection::{CredentialArgs, ServerArgs};
use crate::cli::client::connect;
use crate::cli::exit;
use crate::cli::output::json::ms;
use crate::cli::output::servers::{server_json, server_line, state_word};
use crate::cli::output::{Format, print_json, print_line, print_message, printable, short_duration};
use crate::cli::server::socket::SocketServer;

/// A server that has been replaced steps down within this time after it resumes from a stall.
const STEP_DOWN_TIME: Duration = Duration::from_secs(3);

/// The server that clients would use.
struct ActiveServer {
    url: String,
    is_serving: bool,
    /// True if this is really a standby, which can only happen with `--socket-dir`. A standby counts as serving,
    /// because its container's health check must pass.
    is_standby: bool,
    /// `None` if it has stopped responding.
    answer: Option<Answer>,
}

/// What one of the named addresses says about itself.
struct Report {
    url: String,
    /// The error describes why there is no answer.
    answer: Result<Answer, String>,
}

impl Report {
    fn role(&self) -> &'static str {
        match &self.answer {
            Ok(answer) if answer.info.active_for.is_some() => "ACTIVE",
            Ok(_) => "STANDBY",
            Err(_) => "UNREACHABLE",
        }
    }

    /// Like [`role`](Self::role), but only says `STANDBY` if the server can take over now.
    fn state(&self) -> &'static str {
        let answer = self.answer.as_ref().ok();
        answer.and_then(|answer| own_state(&answer.info)).unwrap_or(self.role())
    }
}

/// Returns the state that a server reports for itself, if it does.
fn own_state(info: &ServerInfo) -> Option<&'static str> {
    info.servers.first().map(|own| state_word(own.state))
}

/// Prints the state of the active server, a line for each other address, and then the warnings.
pub async fn run(args: HealthArgs) -> anyhow::Result<ExitCode> {
    let (mut active, mut reports) = ask_servers(&args).await?;
    if find_conflicts(&active, &reports).iter().any(Finding::is_split_brain) {
        tokio::time::sleep(STEP_DOWN_TIME).await;
        (active, reports) = ask_servers(&args).await?;
    }
    let mut findings = find_conflicts(&active, &reports);
    let has_conflict = !findings.is_empty();
    findings.extend(certificates::find_expiring(
        &active.url,
        &args.connection.server.credentials,
    ));

    match args.output {
        Format::Json => print_json(&health_json(&active, &reports, &findings))?,
        Format::Table => {
            print_line(&active_line(&active))?;
            if let Some(left) = active.answer.as_ref().and_then(|answer| answer.info.paused_for) {
                let left = short_duration(left);
                print_line(&format!(
                    "PAUSED for {left}: grants are paused because the server may have lost locks; renewals and \
                     releases still work"
                ))?;
                print_line("To resume grants early, see `ticketlock end-pause --help`.")?;
            }
            let others = Vec::from_iter(reports.iter().filter(|report| report.url != active.url));
            let listed = active
                .answer
                .as_ref()
                .map_or_default(|answer| answer.info.servers.as_slice());
            for report in &others {
                print_line(&report_line(report, listed))?;
            }
            if let Some(answer) = &active.answer {
                print_other_servers(&answer.info, &others)?;
            }

            let answers = others.iter().filter_map(|report| report.answer.as_ref().ok());
            for answer in active.answer.iter().chain(answers) {
                print_warnings(answer)?;
            }
            for finding in &findings {
                print_line(&printable(&format!("WARNING {}", finding.message)))?;
            }
        }
    }

    if has_conflict {
        print_message("the health check failed, because two servers can grant the same lock");
    }
    Ok(if active.is_serving && !has_conflict {
        ExitCode::SUCCESS
    } else {
        ExitCode::from(exit::UNAVAILABLE)
    })
}

async fn ask_servers(args: &HealthArgs) -> anyhow::Result<(ActiveServer, Vec<Report>)> {
    if let Some(local) = SocketServer::find(args.socket_dir.as_deref()).await {
        return Ok((ask_local(&local).await?, Vec::new()));
    }
    let client = match connect(&args.connection).await {
        Ok(client) => client,
        Err(error) => {
            if matches!(args.output, Format::Table) {
                print_standbys(&args.connection.server).await?;
            }
            return Err(error);
        }
    };
    let active = ask_active(&client, client.server_url()).await?;
    let reports = ask_all(&args.connection.server, active.answer.as_ref()).await;
    Ok((active, reports))
}

/// Prints the endpoints that respond although none is active, so that an operator can tell whether one is still loading.
async fn print_standbys(server: &ServerArgs) -> anyhow::Result<()> {
    for report in ask_all(server, None).await {
        if report
            .answer
            .as_ref()
            .is_ok_and(|answer| !answer.info.servers.is_empty())
        {
            print_line(&report_line(&report, &[]))?;
        }
    }
    Ok(())
}

fn find_conflicts(active: &ActiveServer, reports: &[Report]) -> Vec<Finding> {
    let answers = reports.iter().filter_map(|report| report.answer.as_ref().ok());
    survey::find_conflicts(active.answer.iter().chain(answers))
}

/// Prints the servers that `info` lists, except for those that already have a line as an endpoint.
fn print_other_servers(info: &ServerInfo, endpoints: &[&Report]) -> anyhow::Result<()> {
    for server in info.servers.iter().skip(1) {
        let has_answered = endpoints.iter().any(|endpoint| {
            let own = endpoint
                .answer
                .as_ref()
                .ok()
                .and_then(|answer| answer.info.servers.first());
            own.is_some_and(|own| own.host == server.host && own.address == server.address)
        });
        let is_unreachable = endpoints
            .iter()
            .any(|endpoint| endpoint.answer.is_err() && endpoint.url == server.address);
        if !has_answered && !is_unreachable {
            print_line(&printable(&server_line(server)))?;
        }
    }

    if !info.servers.is_empty() && !info.knows_servers {
        print_line(
            "UNKNOWN standbys: the server cannot use the status records in its database, or requires an access token to \
             list them",
        )?;
    }
    Ok(())
}

/// Prints a server's warnings, except for a grant pause, which has its own line.
fn print_warnings(Answer { url, info }: &Answer) -> anyhow::Result<()> {
    for warning in info.warnings.iter().filter(|warning| warning.kind != "grants_paused") {
        print_line(&printable(&format!("WARNING {url} {}", warning.message)))?;
    }
    Ok(())
}

async fn ask_active(client: &Client, url: String) -> anyhow::Result<ActiveServer> {
    let is_serving = client.health().await?;
    let answer = match Answer::of(client, url.clone()).await {
        Ok(answer) => Some(answer),
        Err(error) if error.is_unavailable() => None,
        Err(error) => return Err(Error::into(error)),
    };
    Ok(ActiveServer {
        url,
        is_serving,
        is_standby: false,
        answer,
    })
}

async fn ask_local(local: &SocketServer) -> anyhow::Result<ActiveServer> {
    let mut server = ask_active(&local.client, local.path.display().to_string()).await?;
    if let Some(answer) = &server.answer {
        server.is_standby = server.is_serving && answer.info.active_for.is_none();
    }
    Ok(server)
}

/// Returns a report for each named address, in their order.
async fn ask_all(server: &ServerArgs, active: Option<&Answer>) -> Vec<Report> {
    let mut reports = Vec::new();
    for endpoint in &server.endpoint {
        if !endpoint.trim().is_empty() {
            reports.push(report_of(endpoint.trim(), &server.credentials, active));
        }
    }
    join_all(reports).await
}

async fn report_of(endpoint: &str, credentials: &CredentialArgs, active: Option<&Answer>) -> Report {
    let url = without_secrets(endpoint);
    let asked = match active {
        Some(answer) if url == answer.url => Ok(answer.clone()),
        _ => survey::ask(endpoint, |builder| credentials.apply(builder)).await,
    };
    Report {
        url,
        answer: asked.map_err(describe_error),
    }
}

/// Describes an error without the address, which the line already has.
fn describe_error(error: Error) -> String {
    if let Error::Connect(failures) = &error
        && let [failure] = failures.as_slice()
    {
        return failure.message.clone();
    }
    error.to_string()
}

fn status(active: &ActiveServer) -> &'static str {
    if active.is_serving { "SERVING" } else { "NOT_SERVING" }
}

fn active_line(active: &ActiveServer) -> String {
    let Some(answer) = &active.answer else {
        return status(active).to_owned();
    };
    let status = if active.is_standby {
        own_state(&answer.info).unwrap_or("STANDBY")
    } else {
        status(active)
    };
    let text = describe(answer, answer.info.partition.as_deref());
    printable(&format!("{status} {} {text}", active.url))
}

/// `listed` has the servers that the active one knows.
fn report_line(report: &Report, listed: &[ServerStatus]) -> String {
    let text = match &report.answer {
        Ok(answer) => describe(answer, None),
        Err(problem) => {
            let mut text = problem.clone();
            for server in listed.iter().filter(|server| server.address == report.url) {
                text += &format!("; listed as {} host={}", state_word(server.state), server.host);
            }
            text
        }
    };
    printable(&format!("{} {} {text}", report.state(), report.url))
}

fn describe(Answer { url, info }: &Answer, partition: Option<&str>) -> String {
    let mut text = format!("{} store={}", info.version, info.store);
    if let Some(name) = partition {
        text += &format!(" partition={name}");
    }
    text += &format!(" up {}", short_duration(info.uptime));
    if let Some(active_for) = info.active_for {
        text += &format!(", active for {}", short_duration(active_for));
    }

    // Behind a proxy, the URL does not tell which of several servers has answered.
    if let [own, others @ ..] = info.servers.as_slice()
        && others.iter().any(|other| own.address != *url || other.address == *url)
    {
        text += &format!(" host={}", own.host);
    }
    text
}

fn health_json(active: &ActiveServer, reports: &[Report], findings: &[Finding]) -> Value {
    let answer = active.answer.as_ref();
    let info = answer.map(|answer| &answer.info);
    let mut warnings = warnings_json(answer);
    for Finding { kind, message } in findings {
        warnings.push(json!({ "kind": kind, "message": message }));
    }

    json!({
        "status": status(active),
        "server": active.url,
        "active_ms": info.and_then(|info| info.active_for).map(ms),
        "version": info.map(|info| &info.version),
        "store": info.map(|info| &info.store),
        "partition": info.and_then(|info| info.partition.as_ref()),
        "paused_ms": info.and_then(|info| info.paused_for).map(ms),
        "shards": info.map(|info| info.shards),
        "uptime_ms": info.map(|info| ms(info.uptime)),
        "warnings": warnings,
        "endpoints": reports.iter().map(report_json).collect::<Vec<_>>(),
        "servers": info.iter().flat_map(|info| &info.servers).map(server_json).collect::<Vec<_>>(),
        "knows_servers": info.is_some_and(|info| info.knows_servers),
    })
}

fn report_json(report: &Report) -> Value {
    let answer = report.answer.as_ref().ok();
    let info = answer.map(|answer| &answer.info);
    json!({
        "endpoint": report.url,
        "role": report.role(),
        "state": report.state(),
        "version": info.map(|info| &info.version),
        "uptime_ms": info.map(|info| ms(info.uptime)),
        "error": report.answer.as_ref().err(),
        "warnings": warnings_json(answer),
    })
}

fn warnings_json(answer: Option<&Answer>) -> Vec<Value> {
    let to_json = |warning: &ServerWarning| json!({ "kind": warning.kind, "message": warning.message });
    answer
        .iter()
        .flat_map(|answer| &answer.info.warnings)
        .map(to_json)
        .collect()
}
