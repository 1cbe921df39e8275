//! Reads the log of the servers. It shows the withdrawn grants, which no program has seen, and which are not in the
//! history, because their tickets have not ended.

use std::collections::HashMap;
use std::io::{self, BufRead as _, BufReader, PipeReader, PipeWriter};
use std::process::Command;
use std::sync::Arc;
use std::{mem, thread};

use parking_lot::Mutex;
use serde_json::Value;

use crate::json::{number, text};
use crate::record::Withdrawal;

/// The module that logs the events of keys.
const EVENTS: &str = "ticketlock::telemetry::observer";

pub struct ServerLog {
    writer: PipeWriter,
    withdrawals: Arc<Mutex<Vec<Withdrawal>>>,
}

impl ServerLog {
    pub fn start() -> Self {
        let (reader, writer) = io::pipe().expect("a pipe");
        let withdrawals = Arc::new(Mutex::new(Vec::new()));
        let shared = Arc::clone(&withdrawals);
        thread::spawn(move || read(reader, &shared));
        Self { writer, withdrawals }
    }

    pub fn configure_server(&self, command: &mut Command) {
        command.args(["--log-format", "json", "--log", &format!("error,{EVENTS}=debug")]);
        command.stderr(self.writer.try_clone().expect("a pipe"));
    }

    pub fn take_withdrawals(&self) -> Vec<Withdrawal> {
        mem::take(&mut *self.withdrawals.lock())
    }
}

/// Collects the withdrawals, and prints the errors.
fn read(reader: PipeReader, withdrawals: &Mutex<Vec<Withdrawal>>) {
    let mut latest_tokens = HashMap::new();
    for line in BufReader::new(reader).lines() {
        let line = line.expect("text");
        let event: Value = serde_json::from_str(&line).unwrap_or_default();
        if text(&event, "/target") != EVENTS || text(&event, "/level") == "ERROR" {
            println!("{line}");
            continue;
        }

        let key = text(&event, "/key");
        let message = text(&event, "/message");
        if message == "lock acquired" {
            latest_tokens.insert(key, number(&event, "/token").expect("a token"));
        } else if message == "grant withdrawn" {
            let token = number(&event, "/token").expect("a token");
            let latest = latest_tokens.get(&key).copied().unwrap_or(token);
            withdrawals.lock().push(Withdrawal {
                key,
                ticket: number(&event, "/ticket").expect("a ticket"),
                tokens: token..=latest,
            });
        }
    }
}
