//! The form in which the shard and the store keep a run in memory. A server has over a million runs, and a [`Run`] needs
//! more than a dozen allocations.

use alloc::boxed::Box;
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::hint::black_box;

use serde::{Deserialize, Serialize};

use crate::control::Notice;
use crate::job::days_of_use::DaysOfUse;
use crate::job::types::{Correction, Job, Run};
use crate::types::{LockSpec, RequestId, TicketEnd, TicketId, Token};

const UNREADABLE: &str = "internal error: a packed run is unreadable";
const PREFETCHED_RUNS: usize = 64;

/// A [`Run`] whose fields of variable size are packed into one allocation. That encoding is never persisted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PackedRun {
    pub number: u64,
    pub token: Token,
    pub unix_seconds: u64,
    pub days: DaysOfUse,
    pub follows_gap: bool,
    /// False if only the ID or sequence of a success is left. See [`Run::without_details`].
    pub has_details: bool,
    pub is_success: bool,
    pub is_failure: bool,
    pub is_stopped: bool,
    pub is_revoked: bool,
    pub is_corrected: bool,
    /// True if an operator has cleared the `once` ID (R5).
    pub is_cleared: bool,
    /// A [`RunHead`], followed by a [`Tail`].
    bytes: Box<[u8]>,
}

/// The packed fields that can be read without allocating.
#[derive(Serialize, Deserialize)]
pub struct RunHead<'a> {
    pub key: &'a str,
    pub owner: &'a str,
    /// The `once` ID of the request, even if an operator has cleared it.
    pub id: Option<&'a str>,
    /// The `sequence` that later requests are checked against.
    pub sequence: Option<u64>,
    pub ticket: TicketId,
    pub request_id: Option<RequestId>,
}

#[derive(Serialize, Deserialize)]
struct Tail {
    correction: Option<Arc<Correction>>,
    details: Option<Details>,
}

#[derive(Serialize, Deserialize)]
struct Details {
    /// Lacks the fields that are in the head.
    spec: Arc<LockSpec>,
    end: TicketEnd,
    revoked: Option<Arc<Notice>>,
    members: Vec<Arc<str>>,
}

impl PackedRun {
    #[must_use]
    pub fn new(run: &Run) -> Self {
        let has_details = run.has_details();
        let head = RunHead {
            key: &run.spec.key,
            owner: &run.spec.owner,
            id: run.requested_job().once.as_deref(),
            sequence: run.job.sequence,
            ticket: run.ticket,
            request_id: run.spec.request_id.filter(|_| has_details),
        };
        let tail = Tail {
            correction: run.correction.clone(),
            details: has_details.then(|| Details {
                spec: Arc::clone(&run.spec),
                end: run.end.clone(),
                revoked: run.revoked.clone(),
                members: run.members.clone(),
            }),
        };

        Self {
            number: run.number,
            token: run.token,
            unix_seconds: run.unix_seconds,
            days: run.days,
            follows_gap: run.follows_gap,
            has_details,
            is_success: run.is_success(),
            is_failure: run.is_failure(),
            is_stopped: run.is_stopped,
            is_revoked: has_details && run.revoked.is_some(),
            is_corrected: run.correction.is_some(),
            is_cleared: head.id.is_some() && run.job.once.is_none(),
            bytes: postcard::to_vec(&(head, tail)).expect(UNREADABLE).into(),
        }
    }

    #[must_use]
    pub fn unpack(&self) -> Run {
        let (head, tail): (RunHead<'_>, Tail) = postcard::from_bytes(&self.bytes).expect(UNREADABLE);
        let job = Job {
            once: head.id.filter(|_| !self.is_cleared).map(Arc::from),
            sequence: head.sequence,
        };
        let mut run = match tail.details {
            None => Run::of_success(head.key, head.owner, job),
            Some(mut details) => {
                let spec = Arc::make_mut(&mut details.spec);
                spec.key = head.key.into();
                spec.owner = head.owner.into();
                spec.request_id = head.request_id;
                Run {
                    ticket: head.ticket,
                    revoked: details.revoked,
                    members: details.members,
                    ..Run::new(details.spec, Arc::new(job), details.end)
                }
            }
        };

        run.number = self.number;
        run.token = self.token;
        run.unix_seconds = self.unix_seconds;
        run.days = self.days;
        run.follows_gap = self.follows_gap;
        run.is_stopped = self.is_stopped;
        run.correction = tail.correction;
        run
    }

    #[must_use]
    pub fn head(&self) -> RunHead<'_> {
        postcard::from_bytes(&self.bytes).expect(UNREADABLE)
    }

    #[must_use]
    pub fn key(&self) -> &str {
        postcard::from_bytes(&self.bytes).expect(UNREADABLE)
    }

    /// Iterates over runs that are scattered in memory. Their cache misses dominate a failover with a full history, so
    /// each batch is first read in a tight loop, in which the CPU overlaps the misses.
    pub(crate) fn prefetched(runs: &[Arc<Self>]) -> impl Iterator<Item = &Arc<Self>> {
        let prefetch = |batch: &&[Arc<Self>]| {
            for run in *batch {
                black_box((run.number, run.is_cleared, run.bytes.first().copied()));
            }
        };
        runs.chunks(PREFETCHED_RUNS).inspect(prefetch).flatten()
    }

    /// Returns the size of the packed fields, which include all texts.
    #[must_use]
    pub fn packed_bytes(&self) -> usize {
        self.bytes.len()
    }

    /// Returns true for a success that can cause later jobs to be skipped, or could before an operator corrected it.
    #[must_use]
    pub fn is_binding(&self) -> bool {
        let head = self.head();
        self.is_success && (head.id.is_some() || head.sequence.is_some())
    }

    /// Returns true for a success with a `once` ID that no operator has cleared.
    pub(crate) fn has_id(&self) -> bool {
        self.is_success && !self.is_cleared && self.head().id.is_some()
    }

    /// Returns true for a success that was not stopped, and whose `once` ID no operator has cleared.
    #[must_use]
    pub fn has_finished_its_work(&self) -> bool {
        self.is_success && !self.is_stopped && !self.is_cleared
    }

    /// Returns the rank of a success among the sequences of its key. In a tie, the later run ranks higher.
    pub(crate) fn sequence_rank(&self) -> Option<(u64, Token)> {
        let sequence = self.head().sequence.filter(|_| self.is_success)?;
        Some((sequence, self.token))
    }
}
