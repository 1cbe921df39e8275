//! The values of metric labels: calls, results, modes and status codes.

use ticketlock_core::cause::Cause;
use ticketlock_core::output::Refused;
use ticketlock_core::types::{Mode, RefusedReason};
use tonic::Code;

/// The calls of `LockService` and `AdminService`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Rpc {
    Lock,
    TryLock,
    Session,
    Unlock,
    Renew,
    GetLock,
    CheckToken,
    ExplainWait,
    GetHistory,
    ListLocks,
    WatchLocks,
    ForceUnlock,
    CancelTicket,
    GetServerInfo,
    Backup,
    Drain,
    GetAccess,
    ChangeAccess,
    /// Health checks, reflection, and unknown calls.
    Other,
}

impl Rpc {
    /// Returns the call for the path of an HTTP/2 request.
    #[must_use]
    pub fn of_path(path: &str) -> Self {
        match path {
            "/ticketlock.v1.LockService/Lock" => Self::Lock,
            "/ticketlock.v1.LockService/TryLock" => Self::TryLock,
            "/ticketlock.v1.LockService/Session" => Self::Session,
            "/ticketlock.v1.LockService/Unlock" => Self::Unlock,
            "/ticketlock.v1.LockService/Renew" => Self::Renew,
            "/ticketlock.v1.LockService/GetLock" => Self::GetLock,
            "/ticketlock.v1.LockService/CheckToken" => Self::CheckToken,
            "/ticketlock.v1.LockService/ExplainWait" => Self::ExplainWait,
            "/ticketlock.v1.LockService/GetHistory" => Self::GetHistory,
            "/ticketlock.v1.LockService/ListLocks" => Self::ListLocks,
            "/ticketlock.v1.LockService/WatchLocks" => Self::WatchLocks,
            "/ticketlock.v1.AdminService/ForceUnlock" => Self::ForceUnlock,
            "/ticketlock.v1.AdminService/CancelTicket" => Self::CancelTicket,
            "/ticketlock.v1.LockService/GetServerInfo" => Self::GetServerInfo,
            "/ticketlock.v1.AdminService/Backup" => Self::Backup,
            "/ticketlock.v1.AdminService/Drain" => Self::Drain,
            "/ticketlock.v1.AdminService/GetAccess" => Self::GetAccess,
            "/ticketlock.v1.AdminService/ChangeAccess" => Self::ChangeAccess,
            _ => Self::Other,
        }
    }

    /// True for the calls of `AdminService`.
    #[must_use]
    pub const fn is_for_operators(self) -> bool {
        matches!(
            self,
            Self::ForceUnlock | Self::CancelTicket | Self::Backup | Self::Drain | Self::GetAccess | Self::ChangeAccess
        )
    }

    #[must_use]
    pub const fn label(self) -> &'static str {
        match self {
            Self::Lock => "Lock",
            Self::TryLock => "TryLock",
            Self::Session => "Session",
            Self::Unlock => "Unlock",
            Self::Renew => "Renew",
            Self::GetLock => "GetLock",
            Self::CheckToken => "CheckToken",
            Self::ExplainWait => "ExplainWait",
            Self::GetHistory => "GetHistory",
            Self::ListLocks => "ListLocks",
            Self::WatchLocks => "WatchLocks",
            Self::ForceUnlock => "ForceUnlock",
            Self::CancelTicket => "CancelTicket",
            Self::GetServerInfo => "GetServerInfo",
            Self::Backup => "Backup",
            Self::Drain => "Drain",
            Self::GetAccess => "GetAccess",
            Self::ChangeAccess => "ChangeAccess",
            Self::Other => "other",
        }
    }
}

/// The calls that a client can send on a session.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SessionCall {
    /// Requests a lock. The first response is the position in the queue or the grant.
    Lock,
    Unlock,
    Renew,
    /// Reads one key or a page of keys.
    Read,
}

impl SessionCall {
    pub(super) const ALL: [Self; 4] = [Self::Lock, Self::Unlock, Self::Renew, Self::Read];

    pub(super) const fn label(self) -> &'static str {
        match self {
            Self::Lock => "Lock",
            Self::Unlock => "Unlock",
            Self::Renew => "Renew",
            Self::Read => "Read",
        }
    }
}

/// The result of a renewal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Renewal {
    Renewed,
    NotHeld,
    InvalidTtl,
}

impl Renewal {
    /// Returns the result of a renewal with a valid `ttl`.
    #[must_use]
    pub const fn of(renewed: bool) -> Self {
        if renewed { Self::Renewed } else { Self::NotHeld }
    }

    pub(super) const fn label(self) -> &'static str {
        match self {
            Self::Renewed => "renewed",
            Self::NotHeld => "not_held",
            Self::InvalidTtl => "invalid_ttl",
        }
    }
}

/// The possible results of an unlock.
pub(super) const UNLOCK_LABELS: [&str; 5] = [
    "released",
    "cancelled",
    "already_released",
    "not_found",
    "lock_by_other",
];

/// The reasons for which a lock is lost.
pub(super) const LOSS_LABELS: [&str; 5] = ["expired", "disconnected", "revoked", "max_hold", "not_acked"];

pub(super) fn mode_label(mode: Mode) -> &'static str {
    match mode {
        Mode::Exclusive => "exclusive",
        Mode::Shared => "shared",
        Mode::Permits { .. } => "permits",
    }
}

pub(super) fn refused_label(refused: &Refused) -> &'static str {
    match refused.reason {
        _ if matches!(refused.cause.as_deref(), Some(Cause::Done(_))) => "already_done",
        RefusedReason::WouldWait => "would_wait",
        RefusedReason::WaitTimeout => "wait_timeout",
        RefusedReason::Cancelled => "cancelled",
        RefusedReason::NotHeld => "not_held",
        RefusedReason::Disconnected => "disconnected",
        RefusedReason::Revoked => "revoked",
        RefusedReason::Skipped => "replaced",
        RefusedReason::Deadlock => "deadlock",
    }
}

pub(super) fn code_label(code: Code) -> &'static str {
    match code {
        Code::Ok => "OK",
        Code::Cancelled => "CANCELLED",
        Code::Unknown => "UNKNOWN",
        Code::InvalidArgument => "INVALID_ARGUMENT",
        Code::DeadlineExceeded => "DEADLINE_EXCEEDED",
        Code::NotFound => "NOT_FOUND",
        Code::AlreadyExists => "ALREADY_EXISTS",
        Code::PermissionDenied => "PERMISSION_DENIED",
        Code::ResourceExhausted => "RESOURCE_EXHAUSTED",
        Code::FailedPrecondition => "FAILED_PRECONDITION",
        Code::Aborted => "ABORTED",
        Code::OutOfRange => "OUT_OF_RANGE",
        Code::Unimplemented => "UNIMPLEMENTED",
        Code::Internal => "INTERNAL",
        Code::Unavailable => "UNAVAILABLE",
        Code::DataLoss => "DATA_LOSS",
        Code::Unauthenticated => "UNAUTHENTICATED",
    }
}
