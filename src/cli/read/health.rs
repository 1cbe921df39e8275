//! The subcommand `ticketlock health`, which checks the active server, and tells the role of each further address, and
//! the warnings of all.

use std::process::ExitCode;
use std::time::Duration;

use futures_util::future::join_all;
use serde_json::{Value, json};
use ticketlock_client::{Error, ServerInfo, ServerWarning};
use ticketlock_input::without_secrets;

use crate::cli::args::HealthArgs;
use crate::cli::args::connection::{CredentialArgs, ServerArgs, builder_for};
use crate::cli::client::connect;
use crate::cli::exit;
use crate::cli::output::json::ms;
use crate::cli::output::{Format, print_json, print_line, printable, short_duration};

/// The time that a further address has to respond. It is short, so that a dead standby does not make a health check
/// time out.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);

/// The server that clients would use. Only this one decides the exit status.
struct ActiveServer {
    url: String,
    is_serving: bool,
    /// `None` if it has stopped responding.
    info: Option<ServerInfo>,
    partition: Option<String>,
    /// The time for which it still grants nothing after a crash.
    paused_for: Option<Duration>,
    warnings: Vec<ServerWarning>,
}

/// What one of the named addresses says about itself.
struct Report {
    url: String,
    /// The error describes why there is no answer.
    answer: Result<ServerInfo, String>,
    warnings: Vec<ServerWarning>,
}

impl Report {
    fn role(&self) -> &'static str {
        match &self.answer {
            Ok(info) if info.active_for.is_some() => "ACTIVE",
            Ok(_) => "STANDBY",
            Err(_) => "UNREACHABLE",
        }
    }
}

/// Prints the state of the active server, a line for each other address, and then the warnings.
pub async fn run(args: HealthArgs) -> anyhow::Result<ExitCode> {
    let active = find_active(&args).await?;
    let reports = ask_all(&args.connection.server, &active).await;

    match args.output {
        Format::Json => print_json(&health_json(&active, &reports))?,
        Format::Table => {
            print_line(&active_line(&active))?;
            if let Some(left) = active.paused_for {
                let left = short_duration(left);
                print_line(&format!(
                    "PAUSED for {left}: a crash may have made the server forget locks, so it only renews and releases"
                ))?;
            }
            let others = Vec::from_iter(reports.iter().filter(|report| report.url != active.url));
            for report in &others {
                print_line(&report_line(report))?;
            }

            print_warnings(&active.url, &active.warnings)?;
            for report in others {
                print_warnings(&report.url, &report.warnings)?;
            }
        }
    }

    Ok(if active.is_serving {
        ExitCode::SUCCESS
    } else {
        ExitCode::from(exit::UNAVAILABLE)
    })
}

/// Leaves out a pause, which has its own line.
fn print_warnings(url: &str, warnings: &[ServerWarning]) -> anyhow::Result<()> {
    for warning in warnings.iter().filter(|warning| warning.kind != "grants_paused") {
        print_line(&printable(&format!("WARNING {url} {}", warning.message)))?;
    }
    Ok(())
}

async fn find_active(args: &HealthArgs) -> anyhow::Result<ActiveServer> {
    let client = connect(&args.connection).await?;
    let is_serving = client.health().await?;
    let answers =
        tokio::try_join!(biased; client.server_info(), client.partition(), client.paused_for(), client.warnings());
    let (info, partition, paused_for, warnings) = match answers {
        Ok((info, partition, paused_for, warnings)) => (Some(info), partition, paused_for, warnings),
        Err(error) if error.is_unavailable() => (None, None, None, Vec::new()),
        Err(error) => return Err(Error::into(error)),
    };
    Ok(ActiveServer {
        url: client.server_url(),
        is_serving,
        info,
        partition,
        paused_for,
        warnings,
    })
}

/// Returns a report for each named address, in their order.
async fn ask_all(server: &ServerArgs, active: &ActiveServer) -> Vec<Report> {
    let mut reports = Vec::new();
    for endpoint in &server.endpoint {
        if !endpoint.trim().is_empty() {
            reports.push(report_of(endpoint.trim(), &server.credentials, active));
        }
    }
    join_all(reports).await
}

async fn report_of(endpoint: &str, credentials: &CredentialArgs, active: &ActiveServer) -> Report {
    let url = without_secrets(endpoint);
    let asked = match &active.info {
        Some(info) if url == active.url => Ok((info.clone(), active.warnings.clone())),
        _ => ask(endpoint, credentials).await,
    };
    let (answer, warnings) = match asked {
        Ok((info, warnings)) => (Ok(info), warnings),
        Err(error) => (Err(describe_error(error)), Vec::new()),
    };
    Report { url, answer, warnings }
}

/// Asks the server at exactly this address, even if it is a standby.
async fn ask(endpoint: &str, credentials: &CredentialArgs) -> Result<(ServerInfo, Vec<ServerWarning>), Error> {
    let builder = builder_for(&[endpoint.to_owned()])
        .accept_standby(true)
        .connect_timeout(ANSWER_TIMEOUT)
        .call_timeout(ANSWER_TIMEOUT);
    let client = credentials.apply(builder)?.connect().await?;
    tokio::try_join!(biased; client.server_info(), client.warnings())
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
    let status = status(active);
    match &active.info {
        Some(info) => format!(
            "{status} {} {}",
            active.url,
            describe(info, active.partition.as_deref())
        ),
        None => status.to_owned(),
    }
}

fn report_line(report: &Report) -> String {
    let text = match &report.answer {
        Ok(info) => describe(info, None),
        Err(problem) => problem.clone(),
    };
    printable(&format!("{} {} {text}", report.role(), report.url))
}

fn describe(info: &ServerInfo, partition: Option<&str>) -> String {
    let mut text = format!("{} store={}", info.version, info.store);
    if let Some(name) = partition {
        text += &format!(" partition={name}");
    }
    text += &format!(" up {}", short_duration(info.uptime));
    if let Some(active_for) = info.active_for {
        text += &format!(", active for {}", short_duration(active_for));
    }
    text
}

fn health_json(active: &ActiveServer, reports: &[Report]) -> Value {
    let info = active.info.as_ref();
    json!({
        "status": status(active),
        "server": active.url,
        "active_ms": info.and_then(|info| info.active_for).map(ms),
        "version": info.map(|info| &info.version),
        "store": info.map(|info| &info.store),
        "partition": active.partition,
        "paused_ms": active.paused_for.map(ms),
        "shards": info.map(|info| info.shards),
        "uptime_ms": info.map(|info| ms(info.uptime)),
        "warnings": warnings_json(&active.warnings),
        "endpoints": reports.iter().map(report_json).collect::<Vec<_>>(),
    })
}

fn report_json(report: &Report) -> Value {
    let info = report.answer.as_ref().ok();
    json!({
        "endpoint": report.url,
        "role": report.role(),
        "version": info.map(|info| &info.version),
        "uptime_ms": info.map(|info| ms(info.uptime)),
        "error": report.answer.as_ref().err(),
        "warnings": warnings_json(&report.warnings),
    })
}

fn warnings_json(warnings: &[ServerWarning]) -> Vec<Value> {
    let to_json = |warning: &ServerWarning| json!({ "kind": warning.kind, "message": warning.message });
    warnings.iter().map(to_json).collect()
}
