//! The options for which the released types of requests have no field. All further options belong here.

use alloc::boxed::Box;
use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::ops::{Deref, DerefMut};
use core::time::Duration;

use crate::command::{Command, LockRequest, Renew, Unlock};
use crate::job::Job;
use crate::session::ClientSession;
use crate::types::{KeptBy, LockSpec, Outcome, OutcomeStatus, RequestId};

/// The options of a request. Each claim keeps those of the request that was last attached to it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct RequestOptions {
    /// For a lock: an operator takes it, without a client (T8).
    pub is_manual: bool,
    /// For a lock: what keeps the hold besides the renewals of its client (T6).
    pub kept_by: KeptBy,
    /// For a lock on a session: the further time to acknowledge its grant, as long as the stream is open (G3).
    pub ack_patience: Duration,
    /// For a lock on a session: its client makes a new request if this one misses its turn (G10).
    pub queues_again: bool,
    /// For a lock on a session: that session (Q2, G9, G10).
    #[doc(hidden)]
    pub session: Option<Arc<ClientSession>>,
    /// For a lock: its hold is recorded as a run (R1).
    pub job: Option<Arc<Job>>,
    /// For an unlock: the client has ended its work because of `max_hold`, so the hold counts as lost, but has no lock
    /// delay (G4).
    pub is_max_hold_reached: bool,
    /// For an unlock: the client has died or lost the lock, so its request ends as after a disconnect (T7).
    pub is_abandoned: bool,
    /// For an unlock: the work was stopped on purpose, so the run of a job without conditions is neither a success nor
    /// a failure (R1).
    pub is_stopped: bool,
    /// For an unlock: whether the request of an operator has stopped the work, if the client states that (T9).
    pub is_stopped_by_revoke: Option<bool>,
    /// For a lock: the keys of the locks that are only released after this request has ended, if the client knows them.
    pub enclosing: Option<Arc<EnclosingLocks>>,
    /// For a lock: its client is at work until it says that it has detached the lock (G7).
    pub reports_detach: bool,
    /// For a renewal: the holder leaves the lock to whoever has its token (G7).
    pub detaches: bool,
    /// For an unlock: its outcome is replaced by a failure if the holder is at work (G7).
    pub outcome_if_detached: bool,
    /// For an unlock without a request id: the id by which a repetition is recognised (C4).
    pub unlock_id: Option<RequestId>,
}

/// The locks within which a request is made. No rule uses them, but they show who waits for whom.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct EnclosingLocks {
    /// The innermost lock is the last one.
    pub keys: Vec<Arc<str>>,
}

impl RequestOptions {
    /// Returns the options that must survive a restart. A request is safe without the others.
    #[must_use]
    pub fn lasting(&self) -> Self {
        Self {
            is_manual: self.is_manual,
            job: self.job.clone().filter(|job| job.has_conditions()),
            ..Self::default()
        }
    }

    /// Returns true if a [`LockSpec`] can represent all lasting options, so that each store keeps them.
    #[must_use]
    pub fn fit_into_records(&self) -> bool {
        let mut spec = Arc::new(LockSpec::exclusive("", ""));
        self.store_in(&mut spec);
        spec.stored_options() == self.lasting()
    }

    /// Writes the options that a [`LockSpec`] can represent into it. [`LockSpec::stored_options`] reads them.
    fn store_in(&self, spec: &mut Arc<LockSpec>) {
        if self.is_manual {
            Arc::make_mut(spec).client = Some(LockSpec::MANUAL_CLIENT.into());
        }
    }
}

/// The stored format of options. Records, views and events all contain this form.
impl LockSpec {
    /// The `client` in the record of a manual hold (T8). No network address has this form.
    // Released programs parse this text, and stores contain it. Do not change it.
    pub const MANUAL_CLIENT: &str = "by hand";

    /// Returns the lasting options of the request.
    #[must_use]
    #[inline]
    pub fn stored_options(&self) -> RequestOptions {
        RequestOptions {
            is_manual: self.client.as_deref() == Some(Self::MANUAL_CLIENT),
            ..RequestOptions::default()
        }
    }

    /// Returns true if an operator has taken the lock by hand (T8).
    #[must_use]
    #[inline]
    pub fn is_manual(&self) -> bool {
        self.stored_options().is_manual
    }
}

/// A request together with its options. `From` converts a request without them, as earlier releases have sent it.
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
    /// Adds options, and writes the lasting ones to the `spec`.
    #[must_use]
    #[inline]
    pub fn with(mut self, options: RequestOptions) -> WithOptions<Self> {
        options.store_in(&mut self.spec);
        WithOptions { request: self, options }
    }
}

impl Unlock {
    /// Adds options, of which only those for an unlock apply.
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
