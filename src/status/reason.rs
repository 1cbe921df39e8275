//! The error reasons that clients receive, with their gRPC codes and retry delays.

use std::time::Duration;

use tonic::Code;

/// Declares [`ErrorReason`]. Each line has the variant, its name in `ErrorInfo`, its gRPC code and its description.
macro_rules! reasons {
    ($($variant:ident, $name:literal, $code:ident, $doc:literal;)+) => {
        /// The reason of an error status.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
        pub enum ErrorReason {
            $(#[doc = $doc] $variant,)+
        }

        impl ErrorReason {
            /// All reasons, in the order of their declaration.
            pub const ALL: &'static [Self] = &[$(Self::$variant,)+];

            /// The name of the reason in `ErrorInfo`.
            #[must_use]
            pub const fn name(self) -> &'static str {
                match self { $(Self::$variant => $name,)+ }
            }

            /// A sentence that explains the reason.
            #[must_use]
            pub const fn description(self) -> &'static str {
                match self { $(Self::$variant => $doc,)+ }
            }

            /// The gRPC code of all errors with this reason.
            #[must_use]
            pub const fn code(self) -> Code {
                match self { $(Self::$variant => Code::$code,)+ }
            }
        }
    };
}

reasons! {
    InvalidKey, "INVALID_KEY", InvalidArgument, "The key is missing or too long, is not valid UTF-8, or contains control characters.";
    InvalidOwner, "INVALID_OWNER", InvalidArgument, "The owner is missing or too long, or contains control characters.";
    InvalidRequestId, "INVALID_REQUEST_ID", InvalidArgument, "The request ID must be empty or 16 bytes long.";
    InvalidAttach, "INVALID_ATTACH", InvalidArgument, "`attach.mode` has an unrecognized value, or `attach.number` is too large.";
    InvalidMode, "INVALID_MODE", InvalidArgument, "The lock mode has an unrecognized value.";
    InvalidPermits, "INVALID_PERMITS", InvalidArgument, "The number of permits or the capacity is out of range, or was set without PERMITS mode.";
    InvalidTtl, "INVALID_TTL", InvalidArgument, "The TTL is out of range.";
    InvalidWaitTimeout, "INVALID_WAIT_TIMEOUT", InvalidArgument, "The wait timeout is negative, or is not a valid duration.";
    InvalidOnDisconnect, "INVALID_ON_DISCONNECT", InvalidArgument, "`on_disconnect` has an unrecognized value.";
    InvalidGrace, "INVALID_GRACE", InvalidArgument, "The grace period is out of range, or was set without the GRACE policy.";
    InvalidSameOwner, "INVALID_SAME_OWNER", InvalidArgument, "`same_owner` has an unrecognized value.";
    InvalidLockDelay, "INVALID_LOCK_DELAY", InvalidArgument, "The `lock_delay` value is out of range.";
    InvalidMaxHold, "INVALID_MAX_HOLD", InvalidArgument, "The `max_hold` value is out of range.";
    InvalidMinHold, "INVALID_MIN_HOLD", InvalidArgument, "The `min_hold` value is out of range.";
    InvalidMetadata, "INVALID_METADATA", InvalidArgument, "The metadata is too large.";
    InvalidToken, "INVALID_TOKEN", InvalidArgument, "The fencing token is missing or too large.";
    InvalidOutcome, "INVALID_OUTCOME", InvalidArgument, "`outcome.status` is unrecognized or is LOST (which only the server can set), or `outcome.note` is too long.";
    InvalidItems, "INVALID_ITEMS", InvalidArgument, "A list in the request is empty or has too many items.";
    InvalidPage, "INVALID_PAGE", InvalidArgument, "The page size or waiter limit is out of range, or the page token is invalid.";
    InvalidPrefix, "INVALID_PREFIX", InvalidArgument, "The prefix exceeds the maximum key length, or contains control characters.";
    InvalidSession, "INVALID_SESSION", InvalidArgument, "A message violates the `Session` protocol, for example with an invalid `Hello` or call ID.";
    InvalidReason, "INVALID_REASON", InvalidArgument, "The operator name or the reason given for the action is missing or too long.";
    MalformedRequest, "MALFORMED_REQUEST", InvalidArgument, "The request is not a valid Protocol Buffers message for this RPC.";
    LockBySelf, "LOCK_BY_SELF", AlreadyExists, "The owner already holds the key, and `same_owner` is REFUSE.";
    RequestIdReused, "REQUEST_ID_REUSED", AlreadyExists, "The request ID was already used for a different request.";
    CapacityMismatch, "CAPACITY_MISMATCH", FailedPrecondition, "The key is in use with a different capacity.";
    ModeMismatch, "MODE_MISMATCH", FailedPrecondition, "The owner already holds the key with a different mode or number of permits.";
    RequestIdRequired, "REQUEST_ID_REQUIRED", FailedPrecondition, "The lock has multiple claims, so the unlock must specify a request ID.";
    QueueFull, "QUEUE_FULL", ResourceExhausted, "Too many requests are waiting for the key.";
    TooManyClaims, "TOO_MANY_CLAIMS", ResourceExhausted, "The lock has too many claims.";
    TooManyLocks, "TOO_MANY_LOCKS", ResourceExhausted, "The connection holds too many locks, or clients with the same identity and address have too many locks and waiters.";
    TooManyWaiters, "TOO_MANY_WAITERS", ResourceExhausted, "The connection has too many waiting requests.";
    TooManyStreams, "TOO_MANY_STREAMS", ResourceExhausted, "The connection has too many long-lived streams.";
    MessageTooLarge, "MESSAGE_TOO_LARGE", ResourceExhausted, "The request message is too large.";
    OutboxFull, "OUTBOX_FULL", ResourceExhausted, "The client is not reading its events fast enough.";
    ShardBusy, "SHARD_BUSY", ResourceExhausted, "The store cannot keep up with requests. Existing locks can still be renewed and released.";
    Overloaded, "OVERLOADED", ResourceExhausted, "The server is overloaded.";
    Unauthenticated, "UNAUTHENTICATED", Unauthenticated, "The credentials are missing or invalid.";
    PermissionDenied, "PERMISSION_DENIED", PermissionDenied, "The client does not have permission for this operation.";
    Draining, "DRAINING", Unavailable, "The server is shutting down.";
    NotActive, "NOT_ACTIVE", Unavailable, "This server is a standby. The metadata contains the address of the active server.";
    StoreUnavailable, "STORE_UNAVAILABLE", Unavailable, "The store is unavailable. It is safe to retry with the same request ID.";
    StoreFull, "STORE_FULL", Unavailable, "The server's store is full, so new lock requests are rejected. Existing locks can still be renewed and released.";
    Superseded, "SUPERSEDED", Aborted, "This stream was superseded by a newer stream for the same request.";
    DeadlineExceeded, "DEADLINE_EXCEEDED", DeadlineExceeded, "The call's deadline expired.";
    Unimplemented, "UNIMPLEMENTED", Unimplemented, "This server does not support the field or RPC.";
    Bug, "BUG", Internal, "The server has a bug: an invariant was violated.";
    Corrupt, "CORRUPT", DataLoss, "The shard's data cannot be read from the store.";
    WrongPartition, "WRONG_PARTITION", FailedPrecondition, "The key belongs to another partition.";
    PrefixMoving, "PREFIX_MOVING", ResourceExhausted, "The key is being moved to another partition.";
    LockInDoubt, "LOCK_IN_DOUBT", ResourceExhausted, "After possible data loss, the server cannot tell whether the lock was released.";
    InvalidJob, "INVALID_JOB", InvalidArgument, "`once` or `sequence` is out of range, or conflicts with another option.";
    InvalidPool, "INVALID_POOL", InvalidArgument, "The pool definition is invalid or too large.";
    PoolInUse, "POOL_IN_USE", FailedPrecondition, "The pool has holders or waiters, so it cannot be removed or converted.";
    PoolChanged, "POOL_CHANGED", FailedPrecondition, "The pool does not have the version that the request expected.";
    TooManyDefinitions, "TOO_MANY_DEFINITIONS", ResourceExhausted, "The server has too many freezes, pools, pool members or stored invitations.";
    TooManyJobIds, "TOO_MANY_JOB_IDS", ResourceExhausted, "The server has no room for another `once` ID.";
    InvalidFreeze, "INVALID_FREEZE", InvalidArgument, "The freeze ID is malformed, or the obsolete `no_replace` field is set.";
    WouldShortenFreeze, "WOULD_SHORTEN_FREEZE", FailedPrecondition, "The update would make your freeze expire earlier.";
    StillFrozen, "STILL_FROZEN", FailedPrecondition, "Your freeze was set, but another freeze of the same keys outlasts it.";
    FreezeIdRequired, "FREEZE_ID_REQUIRED", FailedPrecondition, "You have no freeze of these keys, or several, so the thaw needs an ID.";
    RulesChanged, "RULES_CHANGED", Unavailable, "The stream was closed because its client has lost a permission, or a watcher's JWT has expired.";
    SigningKeyUnknown, "SIGNING_KEY_UNKNOWN", Unavailable, "The server has not fetched the key that signed the JWT yet.";
    AccessChanged, "ACCESS_CHANGED", FailedPrecondition, "The tokens or rules have changed since they were read.";
    LeftOut, "LEFT_OUT", Aborted, "The call depends on a lock request that was not granted immediately.";
}

impl ErrorReason {
    /// The delay after which the request can be repeated unchanged, or `None` if there is no recommended delay.
    #[must_use]
    pub const fn retry_after(self) -> Option<Duration> {
        match self {
            Self::Draining => Some(Duration::from_secs(1)),
            Self::NotActive => Some(Duration::from_millis(400)),
            Self::StoreUnavailable | Self::RulesChanged | Self::SigningKeyUnknown => Some(Duration::from_millis(250)),
            Self::ShardBusy | Self::PrefixMoving | Self::LockInDoubt => Some(Duration::from_millis(500)),
            Self::StoreFull => Some(Duration::from_secs(5)),
            _ => None,
        }
    }

    /// Returns the reason with this name, or `None` if there is none.
    #[must_use]
    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL.iter().copied().find(|reason| reason.name() == name)
    }
}
