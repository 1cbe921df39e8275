//! The locks of a workflow, on a provider that the configuration selects.
//!
//! ```text
//! cargo run --example workflow_locks -- [CONFIG]
//! ```
//!
//! CONFIG is a YAML file, whose fields `LockConfig` describes. Without it, the locks are in the memory of this process.

#![expect(clippy::print_stdout, clippy::print_stderr, reason = "an example")]

use std::process::ExitCode;
use std::time::Duration;

use ticketlock_recipes::format;
use ticketlock_recipes::provider::{LockConfig, LockManager, LockProviderFactory, ProviderError};

#[tokio::main]
async fn main() -> ExitCode {
    match run_workflow().await {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("workflow_locks: {error}");
            ExitCode::FAILURE
        }
    }
}

async fn run_workflow() -> Result<(), Box<dyn std::error::Error>> {
    let yaml = match std::env::args().nth(1) {
        Some(file) => std::fs::read_to_string(&file).map_err(|error| format!("{file}: {error}"))?,
        None => "provider: memory".to_owned(),
    };
    let config: LockConfig = format::from_yaml(&yaml).map_err(|error| error.to_string())?;
    println!("provider: {}", config.provider);
    let manager = LockManager::new(&LockProviderFactory::default(), config).await?;
    let workflows = manager.workflow_lock_provider();

    let execution = workflows.lock_workflow_execution("42").await?;
    println!("locked {}", execution.lock_key());
    match workflows.lock_workflow_execution("42").await {
        Err(ProviderError::AlreadyRunning { key, .. }) => println!("rejected a duplicate start of {key}"),
        Err(error) => return Err(error.into()),
        Ok(_) => return Err("the execution was started twice".into()),
    }

    let template = workflows.lock_workflow_template("billing").await?;
    println!("locked {} meanwhile", template.lock_key());
    template.unlock().await?;

    // These locks do not renew themselves, so a workflow extends its lease before each step.
    execution.refresh(Duration::from_secs(600)).await?;
    println!("extended {} for the next step", execution.lock_key());
    execution.unlock().await?;
    println!("released {}", execution.lock_key());
    Ok(manager.close().await?)
}
