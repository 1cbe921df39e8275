//! Notices the faults that nobody has planned. On a busy machine, a server or its disk can be silent for so long that
//! clients reconnect, or that the standby takes over.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use ticketlock_client::Client;
use tokio::runtime::Handle;

use crate::clock::{now, pause};
use crate::record::Fault;

const INTERVAL_MS: u64 = 250;
/// The longest usual time between two responses. Clients and standbys give up on a server after two seconds.
const SILENCE_MAX: Duration = Duration::from_millis(1_500);

pub struct StallDetector {
    is_stopped: Arc<AtomicBool>,
    thread: JoinHandle<Vec<Fault>>,
}

impl StallDetector {
    pub fn start(client: Client, runtime: Handle) -> Self {
        let is_stopped = Arc::<AtomicBool>::default();
        let shared = Arc::clone(&is_stopped);
        let thread = thread::spawn(move || detect(&client, &runtime, &shared));
        Self { is_stopped, thread }
    }

    pub fn finish(self) -> Vec<Fault> {
        self.is_stopped.store(true, Ordering::Relaxed);
        self.thread.join().expect("no panic")
    }
}

fn detect(client: &Client, runtime: &Handle, is_stopped: &AtomicBool) -> Vec<Fault> {
    let mut stalls: Vec<Fault> = Vec::new();
    let mut from = now();
    while !is_stopped.load(Ordering::Relaxed) {
        pause(INTERVAL_MS);
        // A list waits for the commits of all shards.
        let response = runtime.block_on(client.list("unused/"));
        let until = now();
        if let Err(error) = &response {
            assert!(error.is_retryable(), "{error}");
        }
        if response.is_err() || until > from + SILENCE_MAX {
            match stalls.last_mut() {
                Some(last) if last.until == from => last.until = until,
                _ => stalls.push(Fault {
                    name: "stall",
                    from,
                    until,
                }),
            }
        }
        from = until;
    }
    stalls
}
