//! Drives one shard of the locking rules in the same way as the server does, under a constant load.

use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use ticketlock_core::command::{Command, LockRequest, Reply, Unlock, UnlockReply};
use ticketlock_core::output::{Effect, Event};
use ticketlock_core::record::Records;
use ticketlock_core::recovery::Recovery;
use ticketlock_core::types::{LockSpec, OnDisconnect, RequestId, Stream, StreamId, StreamKind, Time, Token};
use ticketlock_core::{Config, Shard, Step};

/// The kind of client that sends the requests. It determines which deadlines each ticket has.
#[derive(Clone, Copy)]
pub enum Client {
    /// RELEASE on a stream of its own: no deadline, neither while it waits nor while it holds the lock.
    Plain,
    /// GRACE on a session, with a wait timeout: a deadline while it waits, one for the acknowledgement, and a lease.
    Session,
    /// LEASE: the lock only ends with its lease.
    Lease,
}

impl Client {
    fn terms(self) -> (StreamKind, OnDisconnect, Option<Duration>) {
        match self {
            Self::Plain => (StreamKind::Plain, OnDisconnect::Release, None),
            Self::Session => (
                StreamKind::Session,
                OnDisconnect::Grace(Duration::from_secs(10)),
                Some(Duration::from_secs(600)),
            ),
            Self::Lease => (StreamKind::Plain, OnDisconnect::Lease, None),
        }
    }
}

impl FromStr for Client {
    type Err = String;

    fn from_str(name: &str) -> Result<Self, String> {
        match name {
            "plain" => Ok(Self::Plain),
            "session" => Ok(Self::Session),
            _ => Err(format!("unknown client {name:?}: expected plain or session")),
        }
    }
}

/// One shard and its simulated clients.
pub struct Load {
    shard: Shard,
    steps: Step,
    now: Time,
    /// The key that is locked and unlocked while the time is measured.
    key: Arc<str>,
    owner: Arc<str>,
    /// The number of requests so far. It also serves as request id and stream id.
    requests: u64,
    /// The token of the latest grant.
    token: Token,
}

impl Load {
    fn new() -> Self {
        Self {
            shard: Shard::recover(Config::default(), Records::default(), Recovery::at(Time(1))),
            steps: Step::new(|| 0),
            now: Time(1),
            key: Arc::from("images/hot"),
            owner: Arc::from("node-17/worker-3"),
            requests: 0,
            token: Token(0),
        }
    }

    /// Creates a shard with this number of keys, each of which is held with a lease. `key` is not one of them.
    pub fn with_held_keys(keys: u32) -> Self {
        let mut load = Self::new();
        for key in 0..keys {
            load.lock(Arc::from(format!("jobs/{key}")), Client::Lease);
        }
        load
    }

    /// Creates a shard where this number of clients waits for `key`, which another client holds.
    pub fn with_waiters(client: Client, waiters: u32) -> Self {
        let mut load = Self::new();
        load.lock(Arc::clone(&load.key), client);
        for _ in 0..waiters {
            load.lock(Arc::clone(&load.key), client);
        }
        load
    }

    /// Locks and unlocks `key`, which must be free.
    pub fn lock_and_unlock(&mut self, client: Client) {
        self.lock(Arc::clone(&self.key), client);
        self.unlock();
    }

    /// Unlocks `key`, so that the next waiter is granted the lock, and adds a new waiter. The queue keeps its length.
    pub fn hand_off(&mut self, client: Client) {
        self.unlock();
        self.lock(Arc::clone(&self.key), client);
    }

    /// Lets all leases expire, in as many steps as the shard needs.
    pub fn expire_all(&mut self) {
        // All leases are due by then, but the shard does not consider the delay as a stall of the server.
        let first_deadline = self.shard.next_deadline().unwrap_or(self.now);
        self.now = first_deadline.after(Duration::from_millis(500));
        while self.shard.next_deadline().is_some_and(|deadline| deadline <= self.now) {
            self.shard.apply(Command::FireTimers, self.now, &mut self.steps);
            self.release();
        }
        assert_eq!(self.holders(), 0, "some leases have not expired");
    }

    pub fn waiters(&self) -> u64 {
        self.shard.totals().waiters
    }

    pub fn holders(&self) -> u64 {
        self.shard.totals().holders
    }

    fn lock(&mut self, key: Arc<str>, client: Client) {
        self.requests += 1;
        let (kind, on_disconnect, wait_timeout) = client.terms();
        let request = LockRequest {
            stream: Some(Stream {
                id: StreamId(self.requests),
                kind,
            }),
            ..LockRequest::new(
                LockSpec {
                    request_id: Some(RequestId(u128::from(self.requests).to_be_bytes())),
                    wait_timeout,
                    on_disconnect,
                    ..LockSpec::exclusive(key, Arc::clone(&self.owner))
                },
                Duration::from_secs(30),
            )
        };
        let reply = self.step(Command::Lock(request));
        assert!(
            matches!(reply, Reply::Lock(Ok(Some(_)))),
            "a lock was refused: {reply:?}"
        );
    }

    fn unlock(&mut self) {
        let unlock = Unlock {
            key: Arc::clone(&self.key),
            owner: Arc::clone(&self.owner),
            token: Some(self.token),
            ..Unlock::default()
        };
        let reply = self.step(Command::Unlock(unlock));
        assert!(
            matches!(reply, Reply::Unlock(Ok(UnlockReply::Released(_)))),
            "an unlock released no lock: {reply:?}"
        );
    }

    fn step(&mut self, command: Command) -> Reply {
        self.now = self.now.after(Duration::from_nanos(100));
        let reply = self.shard.apply(command, self.now, &mut self.steps);
        self.release();
        reply
    }

    /// Releases the effects of a step, and stores the token of a grant.
    fn release(&mut self) {
        self.steps.changes.clear();
        let (now, token) = (self.now, &mut self.token);
        self.shard.release_step(
            &mut self.steps,
            || now,
            |effect| {
                if let Effect::Push {
                    event: Event::Granted(granted),
                    ..
                } = effect
                {
                    *token = granted.token;
                }
            },
        );
    }
}
