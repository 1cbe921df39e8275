//! The `forget` subcommand, which corrects a key's recorded job successes.

use std::process::ExitCode;

use clap_complete::engine::ArgValueCompleter;
use serde_json::json;
use ticketlock_client::{Forget, JobRecord, JobSummary};

use super::action::{as_operator, print_result};
use crate::cli::args::connection::ConnectionArgs;
use crate::cli::args::job_id::parse_once;
use crate::cli::args::key_completion::complete_keys;
use crate::cli::exit;
use crate::cli::output::jobs::describe_job;
use crate::cli::output::json::{job_json, job_record_json};
use crate::cli::output::{Format, quoted_name};

#[derive(Debug, clap::Args)]
#[command(
    group = clap::ArgGroup::new("success").required(true),
    after_help = "Examples:\n  \
    ticketlock forget jobs/report --once 2030-12-24 --reason \"the report was empty\"\n  \
    ticketlock forget deploy/web --lower-to 42 --reason \"a mistyped sequence\"\n\n\
    `ticketlock show` prints a key's recorded successes. The history keeps the run and shows the correction. Skipped \
    jobs are not restarted automatically.\n\n\
    Exit status: 0 corrected, 75 there is no such success, 69 server unavailable."
)]
pub struct ForgetArgs {
    /// Lock key of the job.
    #[arg(add = ArgValueCompleter::new(complete_keys))]
    key: String,
    /// Clear the success of this job ID so that it can run again. Surrounding whitespace is trimmed, as in
    /// `lock --once`.
    #[arg(long, value_name = "ID", group = "success", value_parser = parse_once)]
    once: Option<String>,
    /// Lower the recorded `--sequence` of successful runs to this number, so that it and all higher sequences can run.
    #[arg(long, value_name = "NUMBER", group = "success")]
    lower_to: Option<u64>,
    /// Reason to record in the history and the audit log.
    #[arg(long)]
    reason: String,
    /// Output format.
    #[arg(short, long, default_value = "table")]
    output: Format,
    #[command(flatten)]
    pub connection: ConnectionArgs,
}

pub async fn run(args: ForgetArgs) -> anyhow::Result<ExitCode> {
    let what = match &args.once {
        Some(id) => Forget::Once(id.clone()),
        None => Forget::LowerTo(args.lower_to.unwrap_or_default()),
    };
    let forgotten = as_operator(&args.connection, async |client| {
        client.forget(&args.key, &what, &args.reason, client.owner()).await
    })
    .await?;

    let (message, code) = match &forgotten.corrected {
        Some(run) => (describe_change(&args, run), 0),
        None => (describe_mismatch(&args, &forgotten.jobs), exit::NOT_ACQUIRED),
    };
    let object = json!({
        "key": args.key,
        "forgotten": forgotten.corrected.is_some(),
        "corrected": forgotten.corrected.as_ref().map(job_json),
        "jobs": job_record_json(&forgotten.jobs),
    });
    print_result(args.output, &args.key, &message, &object, code)
}

fn describe_change(args: &ForgetArgs, run: &JobSummary) -> String {
    let effect = match &args.once {
        Some(id) => format!("job ID {id} can run again"),
        None => format!(
            "jobs with sequence number {} or higher can now run",
            args.lower_to.unwrap_or_default()
        ),
    };
    format!("{effect}. Corrected run: {}", describe_job(run))
}

/// Explains why nothing was changed, and what is recorded for the key instead.
fn describe_mismatch(args: &ForgetArgs, record: &JobRecord) -> String {
    let cause = match (&args.once, &record.highest) {
        (Some(_), _) if record.ids_total == 0 => {
            "this key has no recorded success for any job ID; check the key's spelling".to_owned()
        }
        (Some(id), _) => format!(
            "this key has no recorded success for job ID {}, so that job can already run; `ticketlock history` \
             shows the most recent IDs",
            quoted_name(id)
        ),
        (None, Some(highest)) => format!(
            "no successful run has a higher sequence number than --lower-to. Highest success: {}",
            describe_job(highest)
        ),
        (None, None) => "this key has no recorded success with a sequence number; check the key's spelling".to_owned(),
    };
    format!("nothing was changed because {cause}")
}
