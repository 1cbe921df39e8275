//! Access to a shared resource: several processes increment a counter in a file, which refuses old fencing tokens.
//!
//! ```text
//! cargo run -p ticketlock-client --example shared_resource [ENDPOINT [FILE [TIMES]]]
//! ```
//!
//! Start it several times at once: no count is lost. The file contains the highest token so far. Therefore, a process
//! that was suspended for longer than its lease cannot overwrite the changes of the next holder. A real resource should
//! check the token and write in one step, for example in a database transaction. With a file, there is a short gap in
//! between.

#![expect(clippy::print_stdout, clippy::print_stderr, reason = "an example")]

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use ticketlock_client::{Client, Outcome, Unlocked};

#[tokio::main]
async fn main() -> ExitCode {
    match increment_repeatedly().await {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("shared_resource: {error}");
            ExitCode::FAILURE
        }
    }
}

async fn increment_repeatedly() -> Result<(), Box<dyn std::error::Error>> {
    let mut args = std::env::args().skip(1);
    let endpoint = args.next();
    let file = args.next().unwrap_or_else(|| "counter.txt".to_owned());
    let times: u32 = args.next().unwrap_or_else(|| "10".to_owned()).parse()?;
    let counter = Counter { file: file.into() };
    let builder = Client::builder().use_environment().endpoints(endpoint);
    let client = builder.connect().await?;
    for _ in 0..times {
        let guard = client.lock("jobs/counter").ttl(Duration::from_secs(10)).await?;
        let token = guard.fencing_token();
        match counter.increment(token) {
            Ok(count) => println!("{count} with token {token}"),
            Err(error) => {
                // A dropped guard unlocks in the background, but this program ends before that.
                guard.unlock(Outcome::failure("not written")).await?;
                return Err(error);
            }
        }
        if let Unlocked::AlreadyLost(reason) = guard.unlock(Outcome::success()).await? {
            return Err(format!("the lock was lost during the write: {reason}").into());
        }
    }
    Ok(())
}

/// The resource that the lock protects.
struct Counter {
    file: PathBuf,
}

/// The content of the file.
#[derive(Default)]
struct CounterValue {
    count: u64,
    /// The fencing token of the last write.
    token: u64,
}

impl Counter {
    /// Returns the new count.
    fn increment(&self, token: u64) -> Result<u64, Box<dyn std::error::Error>> {
        let count = self.read()?.count + 1;
        self.write(CounterValue { count, token })?;
        Ok(count)
    }

    fn read(&self) -> Result<CounterValue, Box<dyn std::error::Error>> {
        let text = match std::fs::read_to_string(&self.file) {
            Ok(text) => text,
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(CounterValue::default()),
            Err(error) => return Err(file_error(&self.file, &error)),
        };
        let (count, token) = text
            .trim()
            .split_once(' ')
            .ok_or("invalid file content; expected `COUNT TOKEN`")?;
        Ok(CounterValue {
            count: count.parse().map_err(|error| file_error(&self.file, &error))?,
            token: token.parse().map_err(|error| file_error(&self.file, &error))?,
        })
    }

    fn write(&self, new: CounterValue) -> Result<(), Box<dyn std::error::Error>> {
        let latest = self.read()?.token;
        if new.token < latest {
            return Err(format!("write rejected: fencing token {} is older than {latest}", new.token).into());
        }
        std::fs::write(&self.file, format!("{} {}\n", new.count, new.token))
            .map_err(|error| file_error(&self.file, &error))
    }
}

fn file_error(file: &Path, error: &dyn std::error::Error) -> Box<dyn std::error::Error> {
    format!("{}: {error}", file.display()).into()
}
