//! The Protobuf messages stored in journal entries. Fields can be added, but never changed or renumbered.
//!
//! Adding a field breaks the build until the decoder in `record_format` and the round-trip test in `encode` handle it.

use std::collections::BTreeMap;

use prost::{Message, Oneof};

#[derive(Clone, PartialEq, Message)]
pub(super) struct Pair {
    #[prost(string, tag = "1")]
    pub(super) name: String,
    #[prost(string, tag = "2")]
    pub(super) value: String,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct WireSpec {
    #[prost(string, tag = "1")]
    pub(super) key: String,
    #[prost(string, tag = "2")]
    pub(super) owner: String,
    #[prost(bytes = "vec", tag = "3")]
    pub(super) request_id: Vec<u8>,
    /// 0 = exclusive, 1 = shared, 2 = permits (semaphore).
    #[prost(uint32, tag = "4")]
    pub(super) mode: u32,
    #[prost(uint32, tag = "5")]
    pub(super) permits: u32,
    #[prost(uint32, tag = "6")]
    pub(super) capacity: u32,
    #[prost(uint64, optional, tag = "7")]
    pub(super) wait_timeout: Option<u64>,
    /// 0 = release, 1 = grace, 2 = lease.
    #[prost(uint32, tag = "8")]
    pub(super) on_disconnect: u32,
    #[prost(uint64, tag = "9")]
    pub(super) grace: u64,
    /// 0 = wait, 1 = reenter, 2 = refuse.
    #[prost(uint32, tag = "10")]
    pub(super) same_owner: u32,
    #[prost(uint64, tag = "11")]
    pub(super) lock_delay: u64,
    #[prost(uint64, optional, tag = "12")]
    pub(super) max_hold: Option<u64>,
    #[prost(message, repeated, tag = "13")]
    pub(super) metadata: Vec<Pair>,
    #[prost(uint64, tag = "14")]
    pub(super) min_hold: u64,
    #[prost(bool, tag = "15")]
    pub(super) newest: bool,
    #[prost(string, optional, tag = "16")]
    pub(super) client: Option<String>,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct WireClaim {
    /// Omitted if the claim has the same spec as its ticket.
    #[prost(message, optional, tag = "1")]
    pub(super) spec: Option<WireSpec>,
    #[prost(uint64, tag = "2")]
    pub(super) attach_number: u64,
    #[prost(uint64, tag = "3")]
    pub(super) ttl: u64,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct WireOutcome {
    /// 0 = unspecified, 1 = success, 2 = failure, 3 = lost.
    #[prost(uint32, tag = "1")]
    pub(super) status: u32,
    #[prost(string, tag = "2")]
    pub(super) note: String,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct WireHold {
    #[prost(uint64, tag = "1")]
    pub(super) token: u64,
    #[prost(bool, tag = "2")]
    pub(super) unacked: bool,
    #[prost(message, optional, tag = "3")]
    pub(super) previous_outcome: Option<WireOutcome>,
    #[prost(uint64, tag = "4")]
    pub(super) longest_lease: u64,
    #[prost(uint32, optional, tag = "5")]
    pub(super) permit_slot: Option<u32>,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct WireTicket {
    #[prost(uint64, tag = "6")]
    pub(super) number: u64,
    #[prost(uint64, tag = "1")]
    pub(super) order: u64,
    #[prost(message, optional, tag = "2")]
    pub(super) spec: Option<WireSpec>,
    #[prost(uint64, tag = "3")]
    pub(super) ttl: u64,
    #[prost(message, repeated, tag = "4")]
    pub(super) claims: Vec<WireClaim>,
    #[prost(message, optional, tag = "5")]
    pub(super) hold: Option<WireHold>,
    /// The latest active period in which the client was seen, identified by its start in milliseconds of active time.
    #[prost(uint64, tag = "7")]
    pub(super) seen_in: u64,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct WireEnd {
    #[prost(uint64, tag = "8")]
    pub(super) number: u64,
    #[prost(string, tag = "1")]
    pub(super) key: String,
    #[prost(string, tag = "2")]
    pub(super) owner: String,
    #[prost(bytes = "vec", tag = "3")]
    pub(super) request_id: Vec<u8>,
    #[prost(uint64, optional, tag = "4")]
    pub(super) token: Option<u64>,
    /// Lost holds use 1 to 5: expired, disconnected, revoked, max_hold, not_acked. Rejected requests use 11 to 18:
    /// would_wait, wait_timeout, cancelled, not_held, disconnected, revoked, replaced, deadlock.
    #[prost(uint32, tag = "5")]
    pub(super) reason: u32,
    #[prost(string, tag = "6")]
    pub(super) by: String,
    #[prost(string, tag = "7")]
    pub(super) message: String,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct WireOutcomeRecord {
    #[prost(string, tag = "3")]
    pub(super) key: String,
    #[prost(message, optional, tag = "1")]
    pub(super) outcome: Option<WireOutcome>,
    #[prost(uint64, tag = "2")]
    pub(super) last_ticket: u64,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct WireDelay {
    #[prost(string, tag = "1")]
    pub(super) key: String,
    #[prost(string, tag = "2")]
    pub(super) owner: String,
    #[prost(uint64, tag = "3")]
    pub(super) token: u64,
    /// Uses the same codes as `WireSpec::mode`.
    #[prost(uint32, tag = "4")]
    pub(super) mode: u32,
    #[prost(uint32, tag = "5")]
    pub(super) permits: u32,
    #[prost(uint32, tag = "6")]
    pub(super) capacity: u32,
    #[prost(uint32, optional, tag = "7")]
    pub(super) permit_slot: Option<u32>,
    #[prost(uint64, tag = "8")]
    pub(super) duration: u64,
    /// The active period in which the delay began, identified by its start in milliseconds of active time.
    #[prost(uint64, tag = "9")]
    pub(super) started_in: u64,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct WireChange {
    #[prost(uint32, tag = "1")]
    pub(super) shard: u32,
    #[prost(oneof = "WireChangeKind", tags = "2, 3, 4, 5, 6, 7, 8, 9, 10")]
    pub(super) kind: Option<WireChangeKind>,
    /// For a deleted ticket, how long it lasted and why it ended. Used for the history.
    #[prost(message, optional, tag = "11")]
    pub(super) end: Option<WireTicketEnd>,
    /// The Unix time, in seconds, at which the ticket's hold or wait began. If zero, the reader takes it from the
    /// previous record of the same hold or wait, or else from the entry's timestamp.
    #[prost(uint32, tag = "12")]
    pub(super) since: u32,
    #[prost(message, optional, boxed, tag = "13")]
    pub(super) extras: Option<Box<WireExtras>>,
    /// The active time, in milliseconds, at which a lock delay or a ticket's timers (such as its wait timeout) started.
    /// Absent if there are none, or if the reader can take the value from the ticket's previous record or from the
    /// entry's header.
    #[prost(uint64, optional, tag = "14")]
    pub(super) times_since: Option<u64>,
    /// Earlier versions may safely ignore runs, but they reject a change with an unknown `kind`. This field and the
    /// next two are therefore written with the no-op kind `DeleteEnd(0)`.
    #[prost(message, optional, boxed, tag = "15")]
    pub(super) put_run: Option<Box<WireRun>>,
    #[prost(uint64, optional, tag = "16")]
    pub(super) delete_extra: Option<u64>,
    #[prost(message, optional, boxed, tag = "17")]
    pub(super) put_release: Option<Box<WireRelease>>,
    /// Freezes and pools are written without a `kind`, so that earlier versions reject them.
    #[prost(message, optional, boxed, tag = "18")]
    pub(super) put_freeze: Option<Box<WireFreeze>>,
    #[prost(message, optional, boxed, tag = "19")]
    pub(super) put_pool: Option<Box<WirePool>>,
    /// Written with the no-op kind `DeleteEnd(0)`, like `put_run`.
    #[prost(message, optional, boxed, tag = "20")]
    pub(super) put_skip: Option<Box<WireSkip>>,
    /// Written without a `kind`, so that earlier versions reject it instead of granting these members to other clients.
    #[prost(message, optional, boxed, tag = "21")]
    pub(super) put_members: Option<Box<WireFurtherMembers>>,
    /// Written with the no-op kind `DeleteEnd(0)`, like `put_run`.
    #[prost(message, optional, boxed, tag = "22")]
    pub(super) put_unlock: Option<Box<WireUnlock>>,
    // Tags 23 to 25 are reserved for `WireJobListChange`, `WireAccessChange` and `WireKeysChange`.
}

/// The change that stores the keys of JWT issuers. When decoded as a [`WireChange`], it is the no-op `DeleteEnd(0)`.
#[derive(Clone, PartialEq, Message)]
pub(super) struct WireKeysChange {
    #[prost(uint64, optional, tag = "6")]
    pub(super) delete_end: Option<u64>,
    #[prost(string, optional, tag = "25")]
    pub(super) keys: Option<String>,
}

/// The change that stores invitations and removals. When decoded as a [`WireChange`], it is the no-op `DeleteEnd(0)`.
#[derive(Clone, PartialEq, Message)]
pub(super) struct WireAccessChange {
    #[prost(uint64, optional, tag = "6")]
    pub(super) delete_end: Option<u64>,
    #[prost(message, optional, tag = "24")]
    pub(super) access: Option<WireAccess>,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct WireAccess {
    #[prost(uint64, tag = "1")]
    pub(super) version: u64,
    #[prost(string, tag = "2")]
    pub(super) content: String,
    #[prost(bool, tag = "3")]
    pub(super) is_exported: bool,
}

/// The change that stores the list of monitored jobs. When decoded as a [`WireChange`], it is the no-op `DeleteEnd(0)`.
#[derive(Clone, PartialEq, Message)]
pub(super) struct WireJobListChange {
    #[prost(uint64, optional, tag = "6")]
    pub(super) delete_end: Option<u64>,
    #[prost(message, optional, tag = "23")]
    pub(super) list: Option<WireJobList>,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct WireJobList {
    /// Maps each job's key to the Unix time, in seconds, at which it was added to the list.
    #[prost(btree_map = "string, uint64", tag = "1")]
    pub(super) times: BTreeMap<String, u64>,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct WireUnlock {
    #[prost(string, tag = "1")]
    pub(super) key: String,
    #[prost(string, tag = "2")]
    pub(super) owner: String,
    #[prost(bytes = "vec", tag = "3")]
    pub(super) request_id: Vec<u8>,
    #[prost(uint64, tag = "4")]
    pub(super) token: u64,
    #[prost(bytes = "vec", tag = "5")]
    pub(super) unlock_id: Vec<u8>,
    // Tag 6 is taken: 0.13.0 writes a flag there.
    #[prost(uint64, tag = "7")]
    pub(super) kept_for: u64,
    #[prost(bool, tag = "8")]
    pub(super) was_outcome_required: bool,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct WireFurtherMembers {
    #[prost(uint64, tag = "1")]
    pub(super) number: u64,
    #[prost(string, tag = "2")]
    pub(super) key: String,
    #[prost(uint64, tag = "3")]
    pub(super) token: u64,
    #[prost(uint32, repeated, packed = "false", tag = "4")]
    pub(super) slots: Vec<u32>,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct WireSkip {
    #[prost(uint64, tag = "1")]
    pub(super) number: u64,
    #[prost(uint64, tag = "2")]
    pub(super) ticket: u64,
    #[prost(message, optional, tag = "3")]
    pub(super) spec: Option<WireSpec>,
    #[prost(message, optional, tag = "4")]
    pub(super) job: Option<WireJob>,
    #[prost(message, optional, tag = "5")]
    pub(super) cause: Option<WireCause>,
    /// In milliseconds.
    #[prost(uint64, tag = "6")]
    pub(super) waited: u64,
    #[prost(uint64, tag = "7")]
    pub(super) unix_seconds: u64,
    #[prost(bool, tag = "8")]
    pub(super) follows_gap: bool,
}

/// Exactly one field is set, or none if a newer version wrote a cause that this version does not know.
#[derive(Clone, PartialEq, Message)]
pub(super) struct WireCause {
    #[prost(message, optional, tag = "1")]
    pub(super) done: Option<WireWinner>,
    #[prost(message, optional, tag = "2")]
    pub(super) replaced: Option<WireWinner>,
    #[prost(message, optional, tag = "3")]
    pub(super) cancelled: Option<WireNotice>,
    /// The freeze's `number` is omitted.
    #[prost(message, optional, tag = "4")]
    pub(super) frozen: Option<WireFreeze>,
    /// Earlier versions ignore a skip with this cause.
    #[prost(message, optional, boxed, tag = "5")]
    pub(super) missed: Option<Box<WireMiss>>,
    #[prost(bool, tag = "6")]
    pub(super) paused: bool,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct WireMiss {
    #[prost(message, optional, tag = "1")]
    pub(super) cause: Option<WireCause>,
    #[prost(uint64, optional, tag = "2")]
    pub(super) token: Option<u64>,
    /// One of the codes in `REASONS`.
    #[prost(uint32, tag = "3")]
    pub(super) reason: u32,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct WireWinner {
    #[prost(string, tag = "1")]
    pub(super) key: String,
    #[prost(string, tag = "2")]
    pub(super) owner: String,
    #[prost(message, optional, tag = "3")]
    pub(super) job: Option<WireJob>,
    /// 0 = waiting, 1 = running, 2 = succeeded.
    #[prost(uint32, tag = "4")]
    pub(super) state: u32,
    #[prost(uint64, tag = "5")]
    pub(super) unix_seconds: u64,
    #[prost(message, optional, tag = "6")]
    pub(super) correction: Option<WireCorrection>,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct WireCorrection {
    #[prost(message, optional, tag = "1")]
    pub(super) requested: Option<WireJob>,
    #[prost(message, optional, tag = "2")]
    pub(super) notice: Option<WireNotice>,
    #[prost(uint64, tag = "3")]
    pub(super) unix_seconds: u64,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct WireNotice {
    #[prost(string, tag = "1")]
    pub(super) by: String,
    #[prost(string, tag = "2")]
    pub(super) reason: String,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct WireRelease {
    #[prost(uint64, tag = "1")]
    pub(super) number: u64,
    #[prost(string, tag = "2")]
    pub(super) key: String,
    #[prost(uint32, tag = "3")]
    pub(super) slot: u32,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct WireFreeze {
    #[prost(uint64, tag = "1")]
    pub(super) number: u64,
    #[prost(string, tag = "2")]
    pub(super) prefix: String,
    #[prost(bool, tag = "3")]
    pub(super) is_exact: bool,
    #[prost(message, optional, tag = "4")]
    pub(super) notice: Option<WireNotice>,
    #[prost(uint64, tag = "5")]
    pub(super) duration: u64,
    /// Unix time in nanoseconds.
    #[prost(uint64, tag = "6")]
    pub(super) unix_time: u64,
    #[prost(string, optional, tag = "7")]
    pub(super) part_of: Option<String>,
    /// The shorter freezes of the same scope, without `number` and `others`.
    #[prost(message, repeated, tag = "8")]
    pub(super) others: Vec<WireFreeze>,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct WirePool {
    #[prost(uint64, tag = "1")]
    pub(super) number: u64,
    #[prost(string, tag = "2")]
    pub(super) key: String,
    #[prost(bool, tag = "3")]
    pub(super) is_numbered: bool,
    #[prost(message, optional, tag = "4")]
    pub(super) notice: Option<WireNotice>,
    #[prost(message, repeated, tag = "5")]
    pub(super) members: Vec<WireMember>,
    #[prost(message, repeated, tag = "6")]
    pub(super) removed_while_out: Vec<WireMember>,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct WireMember {
    #[prost(string, tag = "1")]
    pub(super) name: String,
    #[prost(uint32, tag = "2")]
    pub(super) slot: u32,
    #[prost(message, optional, tag = "3")]
    pub(super) out: Option<WireNotice>,
    #[prost(bool, tag = "4")]
    pub(super) is_removed: bool,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct WirePromotion {
    #[prost(uint64, tag = "1")]
    pub(super) number: u64,
    #[prost(uint64, tag = "2")]
    pub(super) ticket: u64,
    #[prost(string, tag = "3")]
    pub(super) owner: String,
    #[prost(message, optional, tag = "4")]
    pub(super) notice: Option<WireNotice>,
    #[prost(string, tag = "5")]
    pub(super) key: String,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct WireJob {
    #[prost(string, optional, tag = "1")]
    pub(super) once: Option<String>,
    #[prost(uint64, optional, tag = "2")]
    pub(super) sequence: Option<u64>,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct WireRun {
    #[prost(uint64, tag = "1")]
    pub(super) number: u64,
    #[prost(uint64, tag = "2")]
    pub(super) ticket: u64,
    #[prost(uint64, tag = "3")]
    pub(super) token: u64,
    #[prost(message, optional, tag = "4")]
    pub(super) spec: Option<WireSpec>,
    #[prost(message, optional, tag = "5")]
    pub(super) job: Option<WireJob>,
    #[prost(message, optional, tag = "6")]
    pub(super) end: Option<WireTicketEnd>,
    #[prost(uint64, tag = "7")]
    pub(super) unix_seconds: u64,
    #[prost(bool, tag = "8")]
    pub(super) follows_gap: bool,
    #[prost(bool, tag = "9")]
    pub(super) is_stopped: bool,
    #[prost(string, repeated, tag = "10")]
    pub(super) members: Vec<String>,
    /// The operator's correction. `job` already contains the corrected values, so the correction also takes effect on
    /// earlier versions that ignore this field.
    #[prost(message, optional, tag = "11")]
    pub(super) correction: Option<WireCorrection>,
    #[prost(message, optional, tag = "12")]
    pub(super) revoked: Option<WireNotice>,
    /// The key's days of use, latest first, without trailing zeros. A version that ignores this field and the next
    /// drops them when it rewrites the record. The ID then counts as last requested at `unix_seconds`.
    #[prost(uint64, repeated, packed = "false", tag = "13")]
    pub(super) days: Vec<u64>,
    // Tag 14 is reserved: 0.13.0 writes a flag there.
    /// What the wall clock showed at the start of the latest day, if that differs from the first of `days`.
    #[prost(uint32, optional, tag = "15")]
    pub(super) day_clock: Option<u32>,
}

/// Additional data about the ticket in a change, which earlier versions may ignore.
#[derive(Clone, PartialEq, Message)]
pub(super) struct WireExtras {
    #[prost(message, optional, tag = "1")]
    pub(super) revoke: Option<WireRevoke>,
    #[prost(uint64, optional, tag = "2")]
    pub(super) outcome_last_ticket: Option<u64>,
    #[prost(message, optional, tag = "3")]
    pub(super) job: Option<WireJob>,
    #[prost(message, optional, tag = "4")]
    pub(super) promotion: Option<WirePromotion>,
    #[prost(message, optional, tag = "5")]
    pub(super) job_outcome: Option<WireOutcome>,
    #[prost(message, optional, tag = "6")]
    pub(super) cause: Option<WireCause>,
    /// One value per claim: 0 = unstated, 1 = at work, 2 = detached.
    #[prost(uint32, repeated, packed = "false", tag = "7")]
    pub(super) holder_states: Vec<u32>,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct WireRevoke {
    #[prost(uint64, tag = "1")]
    pub(super) token: u64,
    #[prost(string, tag = "2")]
    pub(super) by: String,
    #[prost(string, tag = "3")]
    pub(super) message: String,
    #[prost(uint64, tag = "4")]
    pub(super) within: u64,
    /// Unix time in nanoseconds.
    #[prost(uint64, tag = "5")]
    pub(super) unix_time: u64,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct WireTicketEnd {
    #[prost(uint64, tag = "1")]
    pub(super) lasted: u64,
    /// Uses the same codes as `WireEnd::reason`, or 0 if the holder unlocked.
    #[prost(uint32, tag = "2")]
    pub(super) reason: u32,
    #[prost(string, tag = "3")]
    pub(super) by: String,
    #[prost(string, tag = "4")]
    pub(super) message: String,
    #[prost(message, optional, tag = "5")]
    pub(super) outcome: Option<WireOutcome>,
}

#[derive(Clone, PartialEq, Oneof)]
pub(super) enum WireChangeKind {
    #[prost(uint64, tag = "2")]
    Mark(u64),
    #[prost(message, tag = "3")]
    PutTicket(WireTicket),
    #[prost(uint64, tag = "4")]
    DeleteTicket(u64),
    #[prost(message, tag = "5")]
    PutEnd(WireEnd),
    #[prost(uint64, tag = "6")]
    DeleteEnd(u64),
    #[prost(message, tag = "7")]
    PutOutcome(WireOutcomeRecord),
    #[prost(string, tag = "8")]
    DeleteOutcome(String),
    #[prost(message, tag = "9")]
    PutDelay(WireDelay),
    #[prost(uint64, tag = "10")]
    DeleteDelay(u64),
}
