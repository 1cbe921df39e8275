//! Logs holds and waits that lasted longer than `log-slower-than`, when they end.
//!
//! On a busy server, the history forgets an ordinary lock within seconds, so these lines are the lasting record of the
//! request that blocked others.

use std::time::Duration;

use ticketlock_core::output::{KeyEvent, KeyEventKind, Obstacle};
use ticketlock_core::types::{LockSpec, Time};
use tracing::info;

use super::labels::refused_label;
use super::observer::millis;
use crate::config::ServerConfig;
use crate::config::permanent_prefixes::PermanentPrefixes;
use crate::service::Clock;
use crate::sync::Mutex;

/// Bound: lines per second about holds, and as many about waits.
const LINES_PER_SECOND: u32 = 10;

pub(super) struct SlowLog {
    threshold: Duration,
    permanent_prefixes: PermanentPrefixes,
    clock: Clock,
    /// Holds have their own limit, so that the waiters behind a slow holder cannot crowd out its line.
    holds: Mutex<RateLimit>,
    waits: Mutex<RateLimit>,
}

impl SlowLog {
    pub(super) fn new(clock: Clock, config: &ServerConfig) -> Self {
        Self {
            threshold: config.log_slower_than,
            permanent_prefixes: config.permanent_prefixes.clone(),
            clock,
            holds: Mutex::default(),
            waits: Mutex::default(),
        }
    }

    /// Logs the event if it ends a slow hold or wait. A lost lock is left out, because it has its own line.
    #[inline]
    pub(super) fn key_changed(&self, event: &KeyEvent) {
        match event.kind {
            KeyEventKind::Released { held, .. } if held > self.threshold => self.log_hold(event, held),
            KeyEventKind::Granted {
                waited: Some(waited), ..
            }
            | KeyEventKind::Left { waited, .. }
                if waited > self.threshold =>
            {
                self.log_wait(event, waited);
            }
            _ => {}
        }
    }

    #[cold]
    fn log_hold(&self, event: &KeyEvent, held: Duration) {
        let Some(omitted) = self.admit(event, &self.holds) else {
            return;
        };
        info!(
            key = &*event.spec.key,
            owner = &*event.spec.owner,
            client = event.spec.client.as_deref(),
            metadata = metadata_without_command(&event.spec),
            token = event.token.map(|token| token.0),
            held_ms = millis(held),
            waiters = event.waiters,
            omitted = (omitted > 0).then_some(omitted),
            "slow hold"
        );
    }

    #[cold]
    fn log_wait(&self, event: &KeyEvent, waited: Duration) {
        let Some(omitted) = self.admit(event, &self.waits) else {
            return;
        };
        let (result, obstacle) = match &event.kind {
            KeyEventKind::Left { refused, .. } => (refused_label(refused), refused.obstacle.as_ref()),
            _ => ("granted", None),
        };
        let holder = match obstacle {
            Some(Obstacle::Holder(holder)) => Some(holder),
            _ => None,
        };
        info!(
            key = &*event.spec.key,
            owner = &*event.spec.owner,
            client = event.spec.client.as_deref(),
            metadata = metadata_without_command(&event.spec),
            token = event.token.map(|token| token.0),
            waited_ms = millis(waited),
            result,
            holder = holder.map(|holder| &*holder.spec.owner),
            holder_token = holder.map(|holder| holder.token.0),
            omitted = (omitted > 0).then_some(omitted),
            "slow wait"
        );
    }

    /// Returns the number of lines omitted since the previous one, or `None` if this event must not be logged. Jobs,
    /// manual holds and permanent keys are expected to take long.
    fn admit(&self, event: &KeyEvent, limit: &Mutex<RateLimit>) -> Option<u64> {
        if event.is_job || event.spec.is_manual || self.permanent_prefixes.matches(&event.spec.key) {
            return None;
        }
        limit.lock().admit(self.clock.now())
    }
}

/// Unlike `LogLimit`, this logs no warning of its own, because some applications exceed the threshold all day.
#[derive(Default)]
struct RateLimit {
    /// The current second of the server's clock, and the number of lines written in it.
    second: u64,
    lines: u32,
    omitted: u64,
}

impl RateLimit {
    fn admit(&mut self, now: Time) -> Option<u64> {
        let second = now.0 / 1_000_000_000;
        if second > self.second {
            self.second = second;
            self.lines = 0;
        }
        if self.lines == LINES_PER_SECOND {
            self.omitted += 1;
            return None;
        }
        self.lines += 1;
        Some(std::mem::take(&mut self.omitted))
    }
}

/// Formats a request's metadata for the log. A command line can contain secrets, so that entry is left out.
fn metadata_without_command(spec: &LockSpec) -> String {
    let entries = spec.metadata.iter().filter(|(name, _)| name != "command");
    let pairs: Vec<_> = entries.map(|(name, value)| format!("{name}={value}")).collect();
    pairs.join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_next_line_counts_the_omitted_ones() {
        let mut limit = RateLimit::default();
        let start = Time(0);
        let admitted: Vec<_> = (0..25).filter_map(|_| limit.admit(start)).collect();
        assert_eq!(admitted, [0; 10]);

        let later = start.after(Duration::from_secs(1));
        assert_eq!([limit.admit(later), limit.admit(later)], [Some(15), Some(0)]);
    }
}
