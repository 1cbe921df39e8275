//! Random lock requests for sessions, and the terms by which the rules classify them. The durations lie on both sides of
//! each threshold in G9.

use std::sync::Arc;
use std::time::Duration;

use proptest::prelude::*;
use proptest::sample::select;
use ticketlock_core::command::LockRequest;
use ticketlock_core::options::LockOptions;
use ticketlock_core::types::{LockSpec, Mode, OnDisconnect, RequestId};

/// The default of `ack_timeout`.
pub const ACK_TIMEOUT: Duration = Duration::from_secs(1);
/// The idle time up to which a session counts as recently active.
pub const RECENTLY: Duration = Duration::from_millis(20);
/// The capacity that most requests outside of sessions use too.
const CAPACITY: u32 = 3;

#[derive(Clone, Debug)]
pub struct Terms {
    pub mode: Mode,
    pub on_disconnect: OnDisconnect,
    pub ack_patience: Duration,
    ttl: Duration,
    max_hold: Option<Duration>,
    queues_again: bool,
    extra: Option<ExtraOption>,
}

/// An option whose effect outlasts the hold.
#[derive(Clone, Copy, Debug, PartialEq)]
enum ExtraOption {
    Job,
    Newest,
    MinHold(Duration),
    LockDelay(Duration),
}

pub fn any_terms() -> impl Strategy<Value = Terms> {
    let millis = |choices: &'static [u64]| select(choices).prop_map(Duration::from_millis);
    let mode = prop_oneof![
        7 => select(&[1, 1, 1, 1, 2]).prop_map(|permits| Mode::Permits { permits, capacity: CAPACITY }),
        4 => Just(Mode::Exclusive),
        1 => Just(Mode::Shared),
    ];
    let on_disconnect = prop_oneof![
        8 => millis(&[1_000, 10_000, 10_000, 10_001, 60_001]).prop_map(OnDisconnect::Grace),
        2 => Just(OnDisconnect::Release),
        1 => Just(OnDisconnect::Lease),
    ];
    let extra = prop_oneof![
        Just(ExtraOption::Job),
        Just(ExtraOption::Newest),
        millis(&[50, 50, 50, 60_001]).prop_map(ExtraOption::MinHold),
        millis(&[50, 500]).prop_map(ExtraOption::LockDelay),
    ];
    (
        mode,
        on_disconnect,
        millis(&[0, 2_000, 15_000]),
        millis(&[400, 2_000, 10_000, 10_001, 30_000, 30_000, 60_000, 60_001]),
        proptest::option::weighted(0.15, millis(&[400, 10_000, 20_000])),
        proptest::bool::weighted(0.85),
        proptest::option::weighted(0.15, extra),
    )
        .prop_map(
            |(mode, on_disconnect, ack_patience, ttl, max_hold, queues_again, extra)| Terms {
                mode,
                on_disconnect,
                ack_patience,
                ttl,
                max_hold,
                queues_again,
                extra,
            },
        )
}

impl Terms {
    pub fn for_one_permit(mut self) -> Self {
        self.mode = Mode::Permits {
            permits: 1,
            capacity: CAPACITY,
        };
        self
    }

    /// Semaphore requests have their own key, so that they often meet each other.
    pub fn key(&self) -> &'static str {
        if self.is_for_permits() { "a" } else { "b" }
    }

    pub fn to_request(&self, owner: &str, request_id: RequestId) -> LockRequest {
        let mut spec = LockSpec {
            request_id: Some(request_id),
            mode: self.mode,
            on_disconnect: self.on_disconnect,
            max_hold: self.max_hold,
            ..LockSpec::exclusive(self.key(), owner)
        };
        let mut options = LockOptions {
            ack_patience: self.ack_patience,
            queues_again: self.queues_again,
            ..LockOptions::default()
        };
        match self.extra {
            Some(ExtraOption::Job) => options.job = Some(Arc::default()),
            Some(ExtraOption::Newest) => spec.newest = true,
            Some(ExtraOption::MinHold(min_hold)) => spec.min_hold = min_hold,
            Some(ExtraOption::LockDelay(delay)) => spec.lock_delay = delay,
            None => {}
        }
        LockRequest {
            options,
            ..LockRequest::new(spec, self.ttl)
        }
    }

    pub fn is_short(&self) -> bool {
        let blocked_for = match self.extra {
            Some(ExtraOption::MinHold(min_hold)) => self.retention().max(min_hold),
            Some(ExtraOption::LockDelay(delay)) => self.retention() + delay,
            _ => self.retention(),
        };
        blocked_for <= Duration::from_secs(60)
    }

    pub fn is_simple(&self) -> bool {
        self.extra.is_none() && self.on_disconnect != OnDisconnect::Lease
    }

    /// Returns the idle time up to which a session is responsive for this request.
    pub fn idle_time_max(&self) -> Duration {
        let max_hold = self.max_hold.unwrap_or(Duration::MAX);
        let blocks_long = self.retention().min(max_hold) > Duration::from_secs(10);
        let limit = if blocks_long { RECENTLY } else { ACK_TIMEOUT };
        limit.min(self.ttl.min(max_hold) / 4)
    }

    pub fn accepts_brief_grant(&self) -> bool {
        let is_ordinary = !matches!(self.extra, Some(ExtraOption::Job | ExtraOption::Newest));
        self.is_for_permits() && self.queues_again && is_ordinary
    }

    fn is_for_permits(&self) -> bool {
        matches!(self.mode, Mode::Permits { .. })
    }

    fn retention(&self) -> Duration {
        match self.on_disconnect {
            OnDisconnect::Grace(grace) => self.ttl.max(grace),
            OnDisconnect::Release | OnDisconnect::Lease => self.ttl,
        }
    }
}
