//! Generates the random faults of a run.

use std::fmt;
use std::time::Duration;

use ticketlock_verify::Random;

/// A kind of fault, with the number of the server or client if it concerns only one of them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FaultKind {
    /// The server loses its power, and with it the entry that is being written.
    PowerLoss(u32),
    /// The active server loses its power while it writes an entry, after this number of others.
    PowerLossAfterEntries(u64),
    /// An entry cannot be written. The server exits, and is started again.
    WriteError,
    DiskFull,
    /// Commits take up to two seconds.
    DiskSlow,
    /// The server is shut down gracefully, and started again.
    Restart(u32),
    /// The server cannot reach the database, but still reads old entries.
    DatabaseUnreachable(u32),
    /// An entry is written, but its writer does not receive the result.
    ResultLost,
    /// All packets between the client and the server are lost.
    Partition(u32),
    /// Packets from the server to the client are lost.
    PartitionToClient(u32),
    /// Packets from the client to the server are lost.
    PartitionToServer(u32),
    /// Packets between the client and the server are held back until the end of the fault.
    Delay(u32),
    /// The client's process is killed, and started again at the end of the fault.
    ClientKilled(u32),
    /// The client's clock jumps ahead, as if its machine had been suspended.
    ClientSuspended(u32),
}

/// A fault with its time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Fault {
    pub at: Duration,
    /// The time until the fault is repaired.
    pub duration: Duration,
    pub kind: FaultKind,
}

impl fmt::Display for Fault {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "at {:?} for {:?}: {:?}", self.at, self.duration, self.kind)
    }
}

/// Generates the faults of a run of this length, in chronological order. Each client and server has at most one of these faults at a
/// time.
#[must_use]
pub fn random_faults(random: &Random, servers: u32, clients: u32, run_time: Duration) -> Vec<Fault> {
    let mut faults = Vec::new();
    for victim in 0..servers + clients {
        let mut at = random.duration_below(run_time / 2);
        while at < run_time {
            let fault = match victim.checked_sub(servers) {
                None => server_fault(random, victim, servers > 1, at),
                Some(client) => client_fault(random, client, at),
            };
            faults.push(fault);
            // The pause until the next fault can be long or almost zero.
            at += fault.duration + random.duration_below(run_time / 3) + Duration::from_millis(1);
        }
    }
    faults.sort_by_key(|fault| fault.at);
    faults
}

fn server_fault(random: &Random, server: u32, is_shared: bool, at: Duration) -> Fault {
    let kind = match random.below(if is_shared { 16 } else { 12 }) {
        0..=2 => FaultKind::PowerLoss(server),
        3..=5 => FaultKind::PowerLossAfterEntries(random.below(30)),
        6 | 7 => FaultKind::WriteError,
        8 => FaultKind::DiskFull,
        9 | 10 => FaultKind::DiskSlow,
        11 => FaultKind::Restart(server),
        12 | 13 => FaultKind::DatabaseUnreachable(server),
        _ => FaultKind::ResultLost,
    };
    let duration = random.duration_below(Duration::from_secs(3));
    Fault { at, duration, kind }
}

fn client_fault(random: &Random, client: u32, at: Duration) -> Fault {
    let kind = match random.below(8) {
        0 | 1 => FaultKind::Partition(client),
        2 => FaultKind::PartitionToClient(client),
        3 => FaultKind::PartitionToServer(client),
        4 => FaultKind::Delay(client),
        5 | 6 => FaultKind::ClientKilled(client),
        _ => FaultKind::ClientSuspended(client),
    };
    // One in four faults can be longer than leases and keep-alive timeouts.
    let max_seconds = if random.below(4) == 0 { 8 } else { 1 };
    let duration = random.duration_below(Duration::from_secs(max_seconds));
    Fault { at, duration, kind }
}
