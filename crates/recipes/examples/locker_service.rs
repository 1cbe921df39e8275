//! A service that uses a `Locker`. The same program works with every store: only its configuration file is different.
//!
//! ```text
//! cargo run --example locker_service -- [CONFIG]
//! ```
//!
//! CONFIG is a file that ends with `.json`, `.yaml` or `.toml`. `LockerConfig` describes its fields. Without a file, the service
//! stores its locks in its own memory.

#![expect(clippy::print_stdout, clippy::print_stderr, reason = "an example")]

use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use ticketlock_recipes::locker::{LockOptions, Locker, LockerConfig, LockerError};
use ticketlock_recipes::{BackendType, Stores, format};

#[tokio::main]
async fn main() -> ExitCode {
    match serve().await {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("locker_service: {error}");
            ExitCode::FAILURE
        }
    }
}

async fn serve() -> Result<(), Box<dyn std::error::Error>> {
    let config = match std::env::args().nth(1) {
        Some(file) => read_config(&file)?,
        None => LockerConfig {
            backend: BackendType::Memory,
            ..LockerConfig::default()
        },
    };
    println!("backend: {}", config.backend);
    let orders = Orders {
        locker: config.build(&Stores::default()).await?,
    };
    orders.process("123").await?;
    orders.ship("123").await?;
    Ok(())
}

fn read_config(file: &str) -> Result<LockerConfig, Box<dyn std::error::Error>> {
    let text = std::fs::read_to_string(file).map_err(|error| format!("{file}: {error}"))?;
    let config = match file.rsplit_once('.') {
        Some((_, "json")) => format::from_json(&text),
        Some((_, "yaml" | "yml")) => format::from_yaml(&text),
        Some((_, "toml")) => format::from_toml(&text),
        _ => {
            return Err(
                format!("{file}: the configuration file name must end with .json, .yaml, .yml or .toml").into(),
            );
        }
    };
    config.map_err(|error| format!("{file}: {error}").into())
}

/// A service for orders. It depends only on the trait `Locker`, not on a store.
struct Orders {
    locker: Arc<dyn Locker>,
}

impl Orders {
    /// Uses a guard, which releases the lock at the end of the scope, even after an error.
    async fn process(&self, order: &str) -> Result<(), LockerError> {
        let guard = self
            .locker
            .guard(&format!("order:{order}"), LockOptions::default())
            .await?;
        println!("processed {} with token {}", guard.key(), guard.fencing_token());
        Ok(())
    }

    /// Uses a custom lease and deadline, and releases the lock by key.
    async fn ship(&self, order: &str) -> Result<(), LockerError> {
        let key = format!("order:{order}");
        let options = LockOptions::default()
            .with_ttl(Duration::from_secs(5))
            .with_deadline(Duration::from_secs(10));
        self.locker.lock(&key, options).await?;
        let token = self.locker.fencing_token(&key).unwrap_or_default();
        println!("shipped {key} with token {token}");
        self.locker.unlock(&key).await
    }
}
