//! Request options that the released request types have no field for. Add all new options here.

use alloc::boxed::Box;
use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::ops::{Deref, DerefMut};
use core::time::Duration;

use crate::command::{Command, LockRequest, Renew, Unlock};
use crate::job::Job;
use crate::session::ClientSession;
use crate::types::{KeptBy, LockSpec, Outcome, OutcomeStatus, RequestId, Time};

/// The options of a request. Each claim keeps the options of the attempt that attached to it most recently.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct RequestOptions {
    /// For a lock: the request is a manual hold, taken by an operator and without a client (T8).
    pub is_manual: bool,
    /// For a lock: what keeps the hold alive besides the client's renewals (T6).
    pub kept_by: KeptBy,
    /// For a lock whose spec has the `RELEASE` policy: the client did not ask for that policy, so the default one applies
    /// (T11). Stores only see `RELEASE`.
    pub outlives_stream: bool,
    /// For a lock with the default policy: when a waiter leaves the queue, because its call's deadline is near (T11).
    pub leaves_queue_at: Option<Time>,
    /// For a lock on a session: additional time to acknowledge the grant, as long as the stream is open (G3).
    pub ack_patience: Duration,
    /// For a lock on a session: the client will send a new request if this one misses its turn and is dropped (G10).
    pub queues_again: bool,
    /// For a lock on a session: the session that the request arrived on (Q2, G9, G10).
    #[doc(hidden)]
    pub session: Option<Arc<ClientSession>>,
    /// For a lock: makes the request a job, whose hold is recorded as a run (R1).
    pub job: Option<Arc<Job>>,
    /// For an unlock: the client stopped because it reached `max_hold`. The lock counts as lost, but gets no lock delay
    /// (G4).
    pub is_max_hold_reached: bool,
    /// For an unlock: the client died or lost the lock, so the request ends as if it had disconnected (T7).
    pub is_abandoned: bool,
    /// For an unlock: the job was stopped deliberately. Unless the job has conditions, its run counts as neither a
    /// success nor a failure (R1).
    pub is_stopped: bool,
    /// For an unlock: whether the job stopped because an operator asked it to release the lock (T9). `None` if the
    /// client does not say.
    pub is_stopped_by_revoke: Option<bool>,
    /// For a lock: the locks that will not be released until this request has ended, if the client knows them.
    pub enclosing: Option<Arc<EnclosingLocks>>,
    /// For a lock: the client counts as at work until it reports that it has detached the lock (G7).
    pub reports_detach: bool,
    /// For a renewal: the holder detaches the lock, leaving it to whoever has the token (G7).
    pub detaches: bool,
    /// For an unlock: the outcome is replaced with a failure if the holder is still at work (G7).
    pub outcome_if_detached: bool,
    /// For an unlock: the application chose no outcome, so a job with conditions is recorded as a failure (G7).
    pub is_outcome_default: bool,
    /// For an unlock without a request ID: the ID that identifies retries of this unlock (C4).
    pub unlock_id: Option<RequestId>,
}

/// The locks that a request is nested in. No locking rule uses them; they only show who is waiting for whom.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct EnclosingLocks {
    /// The keys, from outermost to innermost.
    pub keys: Vec<Arc<str>>,
}

impl RequestOptions {
    /// Returns only the options that must survive a restart. The others can safely be lost.
    #[must_use]
    pub fn lasting(&self) -> Self {
        Self {
            is_manual: self.is_manual,
            job: self.job.clone().filter(|job| job.has_conditions()),
            ..Self::default()
        }
    }

    /// Returns true if a [`LockSpec`] can represent all of this request's lasting options, so that any store can
    /// persist them.
    #[must_use]
    pub fn fit_into_records(&self) -> bool {
        let mut spec = Arc::new(LockSpec::exclusive("", ""));
        self.encode_into_spec(&mut spec);
        spec.stored_options() == self.lasting()
    }

    /// Encodes into `spec` the options that a [`LockSpec`] can represent. [`LockSpec::stored_options`] decodes them.
    fn encode_into_spec(&self, spec: &mut Arc<LockSpec>) {
        if self.is_manual {
            Arc::make_mut(spec).client = Some(LockSpec::MANUAL_CLIENT.into());
        }
    }
}

/// How options are encoded in a `LockSpec`. Records, views and events all use this encoding.
impl LockSpec {
    /// The `client` value that identifies a manual hold (T8). It cannot collide with a network address.
    // Do not change this string: published versions parse it, and existing stores contain it.
    pub const MANUAL_CLIENT: &str = "by hand";

    /// Returns the lasting options that are encoded in this spec.
    #[must_use]
    #[inline]
    pub fn stored_options(&self) -> RequestOptions {
        RequestOptions {
            is_manual: self.client.as_deref() == Some(Self::MANUAL_CLIENT),
            ..RequestOptions::default()
        }
    }

    /// Returns true if this is an operator's manual hold (T8).
    #[must_use]
    #[inline]
    pub fn is_manual(&self) -> bool {
        self.stored_options().is_manual
    }
}

/// A request together with its options. `From` converts a plain request, as earlier versions passed it.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct WithOptions<T> {
    pub request: T,
    pub options: RequestOptions,
}

impl<T> WithOptions<T> {
    /// Converts the request, usually into a [`Command`], and keeps the options.
    #[inline]
    pub fn map<U>(self, convert: impl FnOnce(T) -> U) -> WithOptions<U> {
        WithOptions {
            request: convert(self.request),
            options: self.options,
        }
    }
}

impl<T> Deref for WithOptions<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.request
    }
}

impl<T> DerefMut for WithOptions<T> {
    fn deref_mut(&mut self) -> &mut T {
        &mut self.request
    }
}

impl LockRequest {
    /// Adds options, and encodes in `spec` the lasting ones that it can represent.
    #[must_use]
    #[inline]
    pub fn with(mut self, options: RequestOptions) -> WithOptions<Self> {
        options.encode_into_spec(&mut self.spec);
        WithOptions { request: self, options }
    }
}

impl Unlock {
    /// Adds options. Only the unlock options have an effect.
    #[must_use]
    #[inline]
    pub fn with(self, options: RequestOptions) -> WithOptions<Self> {
        WithOptions { request: self, options }
    }
}

impl From<LockRequest> for WithOptions<LockRequest> {
    fn from(request: LockRequest) -> Self {
        let options = request.spec.stored_options();
        Self { request, options }
    }
}

impl From<Renew> for WithOptions<Renew> {
    fn from(request: Renew) -> Self {
        let options = RequestOptions::default();
        Self { request, options }
    }
}

impl From<Unlock> for WithOptions<Unlock> {
    fn from(unlock: Unlock) -> Self {
        let is_abandoned = unlock.outcome.status == OutcomeStatus::Lost;
        unlock.with(RequestOptions {
            is_abandoned,
            ..RequestOptions::default()
        })
    }
}

impl From<WithOptions<Unlock>> for Unlock {
    fn from(WithOptions { mut request, options }: WithOptions<Self>) -> Self {
        if options.is_abandoned {
            request.outcome = Outcome {
                status: OutcomeStatus::Lost,
                note: String::new(),
            };
        }
        request
    }
}

impl From<Command> for WithOptions<Command> {
    fn from(command: Command) -> Self {
        match command {
            Command::Lock(request) => WithOptions::from(*request).map(|lock| Command::Lock(Box::new(lock))),
            Command::TryLock(request) => WithOptions::from(*request).map(|lock| Command::TryLock(Box::new(lock))),
            Command::Unlock(unlock) => WithOptions::from(unlock).map(Command::Unlock),
            request => Self {
                request,
                options: RequestOptions::default(),
            },
        }
    }
}
