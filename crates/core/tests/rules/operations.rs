//! Random operations of clients, streams, operators and time, which are applied to a [`ShardHarness`].
//!
//! Operations refer to streams and grants by their index in the harness, so that proptest can remove earlier operations
//! from a failing sequence. The time spans of each operation differ by a few nanoseconds from those of all others, so
//! that no two deadlines are equal. The order of their results would be undefined.

use std::sync::Arc;
use std::time::Duration;

use proptest::prelude::*;
use ticketlock_core::command::{Command, CommandError, LockRequest, Reattach, Renew, Reply, TryReply, Unlock};
use ticketlock_core::control::POOL_CAPACITY;
use ticketlock_core::job::Job;
use ticketlock_core::options::LockOptions;
use ticketlock_core::output::Availability;
use ticketlock_core::types::{
    DetachCause, EventOptions, KeptBy, LockSpec, Mode, OnDisconnect, Outcome, OutcomeStatus, SameOwner, Stream,
    StreamId, StreamKind, Time,
};

use crate::control::{Control, any_control, any_correction, any_pool_change};
use crate::harness::{Grant, SentEvent, ShardHarness, request, request_id};

const KEYS: [&str; 2] = ["a", "b"];
const OWNERS: [&str; 3] = ["x", "y", "z"];

/// A random operation on the harness.
#[derive(Clone, Debug)]
pub enum Operation {
    Lock(RandomRequest),
    TryLock(RandomRequest),
    Unlock {
        grant: usize,
        id: Option<u8>,
        is_owner: bool,
        has_token: bool,
        is_success: bool,
    },
    Renew {
        grant: usize,
        ttl: Option<u16>,
        is_heartbeat: bool,
    },
    Detach {
        stream: usize,
        cause: DetachCause,
    },
    ForceUnlock {
        grant: usize,
    },
    Control(Control),
    AdvanceTime {
        millis: u16,
    },
    Stall {
        millis: u16,
    },
    /// The server restarts, and all streams end.
    Restart,
    /// Only the shard restarts, and its streams are connected again.
    RestartShard,
    /// Reads the availability of a key, and checks it with a try.
    TryIfFree {
        key: usize,
    },
}

/// The random fields of a lock request. All times are in milliseconds.
#[derive(Clone, Debug)]
pub struct RandomRequest {
    key: usize,
    owner: usize,
    request_id: Option<u8>,
    attach_number: u64,
    attach_only: bool,
    stream_kind: StreamKind,
    mode: Mode,
    ttl: u16,
    wait_timeout: Option<u16>,
    on_disconnect: OnDisconnect,
    same_owner: SameOwner,
    lock_delay: u16,
    max_hold: Option<u16>,
    min_hold: u16,
    newest: bool,
    events: bool,
    kept_by: KeptBy,
    outlives_stream: bool,
}

/// Returns operations for a server that handles every timer at its deadline.
pub fn operation_on_time() -> impl Strategy<Value = Operation> {
    operations(false)
}

/// Returns operations for a server that may handle timers late, with the options that the model lacks: all optional
/// events, and `kept_by`.
pub fn any_operation() -> impl Strategy<Value = Operation> {
    let stall = (1..4_000_u16).prop_map(|millis| Operation::Stall { millis });
    let try_if_free = (0..KEYS.len()).prop_map(|key| Operation::TryIfFree { key });
    prop_oneof![18 => operations(true), 2 => stall, 1 => Just(Operation::RestartShard), 1 => try_if_free]
}

/// As [`operation_on_time`], but most requests are jobs for one key, so that they meet successes and corrections.
pub fn operation_of_jobs() -> impl Strategy<Value = Operation> {
    let job = lock_request(false).prop_map(|mut request| {
        request.key = 0;
        request.mode = Mode::Exclusive;
        request.newest = request.ttl % 2 == 0;
        if request.same_owner != SameOwner::Reenter {
            request.request_id = None;
        }
        Operation::Lock(request)
    });
    let forget = any_correction().prop_map(|what| Operation::Control(Control::Forget(KEYS[0].into(), what)));
    prop_oneof![5 => job, 4 => unlock_of_recent_grant(1), 1 => forget, 5 => operations(false)]
}

/// As [`operation_on_time`], but most requests are for the permits of one key, whose pool often changes.
pub fn operation_of_pools() -> impl Strategy<Value = Operation> {
    let capacity = prop_oneof![2 => Just(POOL_CAPACITY), 1 => 1..4_u32];
    let lock = (lock_request(false), 1..3_u32, capacity).prop_map(|(mut request, permits, capacity)| {
        request.key = 0;
        request.mode = Mode::Permits {
            permits: permits.min(capacity),
            capacity,
        };
        Operation::Lock(request)
    });
    let change = any_pool_change().prop_map(|change| Operation::Control(Control::Pool(KEYS[0].into(), change)));
    prop_oneof![5 => lock, 3 => unlock_of_recent_grant(3), 3 => change, 5 => operations(false)]
}

/// As [`any_operation`], but most requests are retries and re-entries of two owners for one key.
pub fn operation_of_claims() -> impl Strategy<Value = Operation> {
    let request = || {
        (lock_request(true), 0..2_u8).prop_map(|(request, id)| RandomRequest {
            key: 0,
            owner: request.owner % 2,
            request_id: Some(id),
            attach_number: 0,
            attach_only: false,
            wait_timeout: None,
            lock_delay: 0,
            min_hold: 0,
            mode: Mode::Exclusive,
            same_owner: SameOwner::Reenter,
            newest: false,
            ..request
        })
    };
    let detach = (0..8_usize).prop_map(|stream| Operation::Detach {
        stream,
        cause: DetachCause::Closed,
    });
    let unlock = (0..2_u8).prop_map(|id| Operation::Unlock {
        grant: 0,
        id: Some(id),
        is_owner: true,
        has_token: true,
        is_success: true,
    });
    let wait = (500..2_500_u16).prop_map(|millis| Operation::AdvanceTime { millis });
    prop_oneof![
        2 => wait,
        5 => request().prop_map(Operation::Lock),
        4 => request().prop_map(Operation::TryLock),
        2 => detach,
        3 => unlock,
        4 => any_operation(),
    ]
}

/// Returns valid unlocks for one of the last `count` grants.
fn unlock_of_recent_grant(count: usize) -> impl Strategy<Value = Operation> {
    let id = proptest::option::weighted(0.2, 0..5_u8);
    (0..count, id, true_in_ten(7)).prop_map(|(grant, id, is_success)| Operation::Unlock {
        grant,
        id,
        is_owner: true,
        has_token: true,
        is_success,
    })
}

fn operations(all_options: bool) -> impl Strategy<Value = Operation> {
    prop_oneof![
        10 => lock_request(all_options).prop_map(Operation::Lock),
        2 => lock_request(all_options).prop_map(Operation::TryLock),
        4 => (0..6_usize, proptest::option::of(0..5_u8), true_in_ten(9), true_in_ten(6), any::<bool>()).prop_map(
            |(grant, id, is_owner, has_token, is_success)| Operation::Unlock { grant, id, is_owner, has_token, is_success }
        ),
        3 => (0..6_usize, proptest::option::of(500..5_000_u16), any::<bool>())
            .prop_map(|(grant, ttl, is_heartbeat)| Operation::Renew { grant, ttl, is_heartbeat }),
        4 => (0..8_usize, prop_oneof![Just(DetachCause::Closed), Just(DetachCause::Unreachable)])
            .prop_map(|(stream, cause)| Operation::Detach { stream, cause }),
        1 => (0..6_usize).prop_map(|grant| Operation::ForceUnlock { grant }),
        6 => (1..2_500_u16).prop_map(|millis| Operation::AdvanceTime { millis }),
        1 => Just(Operation::Restart),
        3 => any_control().prop_map(Operation::Control),
    ]
}

fn true_in_ten(times: u32) -> impl Strategy<Value = bool> {
    (0..10_u32).prop_map(move |roll| roll < times)
}

fn lock_request(all_options: bool) -> impl Strategy<Value = RandomRequest> {
    let mode = prop_oneof![
        4 => Just(Mode::Exclusive),
        3 => Just(Mode::Shared),
        3 => (1..4_u32, true_in_ten(9)).prop_map(|(permits, is_usual)| Mode::Permits {
            permits,
            capacity: if is_usual { 3 } else { 4 },
        }),
        3 => prop_oneof![4 => Just(POOL_CAPACITY), 1 => Just(2)].prop_map(|capacity| Mode::Permits { permits: 1, capacity }),
    ];
    let on_disconnect = prop_oneof![
        Just(OnDisconnect::Release),
        (500..4_000_u64).prop_map(|millis| OnDisconnect::Grace(Duration::from_millis(millis))),
        Just(OnDisconnect::Lease),
    ];
    let same_owner =
        prop_oneof![3 => Just(SameOwner::Wait), 1 => Just(SameOwner::Reenter), 1 => Just(SameOwner::Refuse)];
    let stream_kind = prop_oneof![Just(StreamKind::Plain), Just(StreamKind::Session)];
    let kept_by = proptest::sample::select(if all_options {
        &[KeptBy::StreamAndGrace, KeptBy::Grace, KeptBy::Nothing][..]
    } else {
        &[KeptBy::StreamAndGrace][..]
    });

    let identity = (
        0..KEYS.len(),
        0..OWNERS.len(),
        proptest::option::weighted(0.7, 0..5_u8),
        0..3_u64,
        true_in_ten(1),
        stream_kind,
    );
    let times = (
        500..5_000_u16,
        proptest::option::of(0..4_000_u16),
        prop_oneof![3 => Just(0_u16), 1 => 100..2_000_u16],
        proptest::option::weighted(0.2, 500..5_000_u16),
        prop_oneof![4 => Just(0_u16), 1 => 100..3_000_u16],
        true_in_ten(2),
    );

    (identity, mode, on_disconnect, same_owner, times, kept_by, any::<bool>()).prop_map(
        move |(identity, mode, on_disconnect, same_owner, times, kept_by, outlives_stream)| {
            let (key, owner, request_id, attach_number, attach_only, stream_kind) = identity;
            let (ttl, wait_timeout, lock_delay, max_hold, min_hold, newest) = times;
            // Short timeouts become 0, so that some requests do not wait at all.
            let wait_timeout = wait_timeout.map(|millis| if millis < 400 { 0 } else { millis });
            RandomRequest {
                key,
                owner,
                request_id,
                attach_number,
                attach_only,
                stream_kind,
                mode,
                ttl,
                wait_timeout,
                on_disconnect,
                same_owner,
                lock_delay,
                max_hold,
                min_hold,
                newest,
                events: all_options,
                kept_by,
                outlives_stream,
            }
        },
    )
}

impl RandomRequest {
    /// Requests with an id are no jobs, because a random "retry" would have other options.
    fn job(&self, can_wait: bool) -> Option<Arc<Job>> {
        let job = Job {
            once: [None, Some("monday"), Some("tuesday")][usize::from(self.ttl % 3)].map(Arc::from),
            sequence: (self.newest && can_wait).then_some(u64::from(self.ttl % 5)),
        };
        let is_allowed = self.mode == Mode::Exclusive && self.same_owner != SameOwner::Reenter;
        (is_allowed && self.request_id.is_none()).then(|| Arc::new(job))
    }

    /// Returns the request. Its time spans depend on `number`, which is different for each operation.
    fn to_lock_request(&self, number: u64) -> LockRequest {
        let millis = |millis: u16, nth: u64| match millis {
            0 => Duration::ZERO,
            millis => Duration::from_millis(u64::from(millis)) + Duration::from_nanos(number * 8 + nth),
        };

        let spec = LockSpec {
            request_id: self.request_id.map(request_id),
            mode: self.mode,
            on_disconnect: match self.on_disconnect {
                OnDisconnect::Grace(grace) => OnDisconnect::Grace(grace + Duration::from_nanos(number * 8 + 2)),
                policy => policy,
            },
            same_owner: self.same_owner,
            wait_timeout: self.wait_timeout.map(|timeout| millis(timeout, 1)),
            lock_delay: millis(self.lock_delay, 3),
            max_hold: self.max_hold.map(|max_hold| millis(max_hold, 4)),
            min_hold: millis(self.min_hold, 7),
            newest: self.newest,
            ..LockSpec::exclusive(KEYS[self.key], OWNERS[self.owner])
        };

        LockRequest {
            attach_number: self.attach_number,
            attach_only: self.attach_only,
            detect_deadlock: false,
            client_tickets: None,
            ttl: millis(self.ttl, 0),
            events: EventOptions {
                queue_updates: self.events,
                contended: self.events,
                expiring: self.events,
            },
            ..request(spec)
        }
    }
}

/// The result of an [`Operation`].
pub enum OperationResult {
    /// The command, its reply, and the events that were sent.
    Command(Command, Reply, Vec<SentEvent>),
    /// The time of each deadline that has passed, and the events that were sent then.
    Deadlines(Vec<(Time, Vec<SentEvent>)>),
    /// The command of an operator, the reason if it had no effect, and the events that were sent.
    Controlled(Control, Option<String>, Vec<SentEvent>),
    Restarted,
    /// The operation refers to a stream or grant that does not exist.
    NoTarget,
}

impl Operation {
    /// Applies the operation. `number` must be different for each operation.
    pub fn run(&self, harness: &mut ShardHarness, number: u64) -> OperationResult {
        harness.now = harness.now.after(Duration::from_nanos(1_000 + number));
        self.run_now(harness, number)
    }

    /// Like [`run`](Self::run), but without first moving the clock.
    pub fn run_now(&self, harness: &mut ShardHarness, number: u64) -> OperationResult {
        let command = match self {
            Self::AdvanceTime { millis } => {
                let mut deadlines = Vec::new();
                let by = Duration::from_millis(u64::from(*millis)) + Duration::from_nanos(number * 8 + 5);
                harness.advance(by, |now, sent, _| deadlines.push((now, sent)));
                return OperationResult::Deadlines(deadlines);
            }
            Self::Stall { millis } => {
                let sent = harness.stall(Duration::from_millis(u64::from(*millis)));
                return OperationResult::Deadlines(vec![(harness.now, sent)]);
            }
            Self::Control(control) => {
                let control = control.numbered(number);
                let (refusal, sent) = control.run(harness);
                return OperationResult::Controlled(control, refusal, sent);
            }
            Self::Restart => {
                harness.restart();
                return OperationResult::Restarted;
            }
            Self::RestartShard => {
                restart_shard(harness);
                return OperationResult::Restarted;
            }
            Self::TryIfFree { key } => return try_if_free(harness, KEYS[*key]),
            _ => self.command(harness, number),
        };
        let Some(mut command) = command else {
            return OperationResult::NoTarget;
        };

        if let Self::Lock(request) | Self::TryLock(request) = self
            && let Command::Lock(lock) | Command::TryLock(lock) = &mut command
        {
            lock.options.job = request.job(matches!(self, Self::Lock(_)));
            lock.options.kept_by = request.kept_by;
            lock.options.outlives_stream = request.outlives_stream;
        }

        // The shard first handles the timers that are due. The model does the same.
        let (reply, sent) = harness.apply(command.clone());
        OperationResult::Command(command, reply, sent)
    }

    fn command(&self, harness: &mut ShardHarness, number: u64) -> Option<Command> {
        Some(match self {
            Self::Lock(request) => {
                let stream = harness.new_stream(request.stream_kind);
                Command::Lock(LockRequest {
                    stream: Some(stream),
                    ..request.to_lock_request(number)
                })
            }
            Self::TryLock(request) => {
                let mut request = request.to_lock_request(number);
                let spec = Arc::make_mut(&mut request.spec);
                spec.on_disconnect = OnDisconnect::Lease;
                spec.newest = false;
                Command::TryLock(request)
            }
            Self::Unlock { grant, .. } | Self::Renew { grant, .. } | Self::ForceUnlock { grant } => {
                let index = harness.grants.len().checked_sub(1 + grant)?;
                self.command_for_grant(harness.grants.get(index)?.clone(), number)?
            }
            Self::Detach { stream, cause } => {
                let (&id, _) = harness.streams.iter().nth(stream % harness.streams.len().max(1))?;
                let (key, ticket) = harness.streams.remove(&id)?;
                Command::Detach {
                    key,
                    ticket,
                    stream: StreamId(id),
                    cause: *cause,
                }
            }
            _ => return None,
        })
    }

    fn command_for_grant(&self, grant: Grant, number: u64) -> Option<Command> {
        Some(match self {
            Self::Unlock {
                id,
                is_owner,
                has_token,
                is_success,
                ..
            } => {
                let status = if *is_success {
                    OutcomeStatus::Success
                } else {
                    OutcomeStatus::Failure
                };
                Command::Unlock(Unlock {
                    key: grant.key,
                    owner: if *is_owner { grant.owner } else { Arc::from("w") },
                    token: has_token.then_some(grant.token),
                    request_id: id.map(request_id),
                    outcome: Outcome {
                        status,
                        ..Outcome::default()
                    },
                    ..Unlock::default()
                })
            }
            Self::Renew { ttl, is_heartbeat, .. } => {
                let renew = Renew {
                    key: grant.key,
                    owner: grant.owner,
                    token: grant.token,
                    ttl: ttl.map(|ttl| Duration::from_millis(u64::from(ttl)) + Duration::from_nanos(number * 8 + 6)),
                    ..Renew::default()
                };
                if *is_heartbeat {
                    Command::Heartbeat(vec![renew])
                } else {
                    Command::Renew(renew)
                }
            }
            Self::ForceUnlock { .. } => Command::ForceUnlock {
                key: grant.key,
                token: grant.token,
                by: Arc::from("operator"),
                message: Arc::from("test"),
            },
            _ => return None,
        })
    }
}

/// Checks that a key is `Free` exactly if the request that this refers to is granted.
fn try_if_free(harness: &mut ShardHarness, key: &str) -> OperationResult {
    harness.advance(Duration::ZERO, |_, _, _| {});
    let mut spec = LockSpec::exclusive(key, "w");
    spec.on_disconnect = OnDisconnect::Lease;
    if harness.shard.pool(key).is_some() {
        spec.mode = Mode::Permits {
            permits: 1,
            capacity: POOL_CAPACITY,
        };
    }

    let availability = harness.availability(key);
    let command = Command::TryLock(LockRequest::new(spec, Duration::from_millis(300)));
    let (reply, sent) = harness.apply(command.clone());

    // Disconnected clients are no obstacle, but they can fill the queue.
    if !matches!(reply, Reply::TryLock(Err(CommandError::QueueFull { .. }))) {
        let is_granted = matches!(reply, Reply::TryLock(Ok(TryReply::Granted(_))));
        assert_eq!(
            availability == Availability::Free,
            is_granted,
            "{availability:?}, but {reply:?}"
        );
    }
    OperationResult::Command(command, reply, sent)
}

fn restart_shard(harness: &mut ShardHarness) {
    let streams = std::mem::take(&mut harness.streams);
    harness.restart();
    for (id, (key, ticket)) in streams {
        let record = harness.records.tickets.iter().find(|record| record.ticket == ticket);
        let reattach = Reattach {
            ticket,
            request_id: record.and_then(|record| record.spec.request_id),
            stream: Stream {
                id: StreamId(id),
                kind: StreamKind::Plain,
            },
            events: EventOptions::default(),
            options: LockOptions::default(),
        };
        if let (Reply::Reattach(true), _) = harness.apply(Command::Reattach(reattach)) {
            harness.streams.insert(id, (key, ticket));
        }
    }
}
