//! Hedged requests: a late request stays open while the next member is tried.
//!
//! A client cannot tell an unresponsive member from a slow cluster. Waiting is wrong in the first case. Dropping the
//! request is wrong in the second, because every member depends on the same slow leader.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use ticketlock_input::lookup::LOOKUP_TIMEOUT;
use tokio::time::{Instant, sleep_until};

use crate::{Client, Error};

/// The delay between a failed attempt and the next one.
const RETRY_PAUSE: Duration = Duration::from_millis(10);

impl Client {
    /// Returns the first response to an idempotent request. Starts another attempt on the next member whenever one fails
    /// or takes longer than the configured timeout. `request` gets a client that is pinned to the attempt's member.
    ///
    /// Returning to a member that has not responded starts a search for a better connection to it. The response timeout
    /// would be too late for that, because the active server steps down first.
    ///
    /// # Errors
    /// If etcd rejected the request, or if the first attempt on every member failed.
    pub async fn hedged<T, F>(&self, request: impl Fn(Self) -> F) -> Result<T, Error>
    where
        F: Future<Output = Result<T, Error>>,
    {
        let current = &self.shared.current_member;
        let member_count = self.shared.members.len();
        let lookup_deadline = Instant::now() + LOOKUP_TIMEOUT;

        let mut next = current.load(Ordering::Relaxed);
        let mut next_start = Instant::now();
        // The attempts whose failures count toward giving up: one per member. More attempts keep starting while any of
        // these is pending, because a leader election drops the requests that the old leader had received.
        let mut round = next..next + member_count;
        let mut failures = Vec::new();
        let mut running = FuturesUnordered::new();
        // The numbers of the attempts in `running`.
        let mut unanswered: Vec<usize> = Vec::new();

        while failures.len() < member_count {
            if next_start <= Instant::now() {
                let number = next;
                let index = number % member_count;
                if unanswered.iter().any(|earlier| earlier % member_count == index)
                    && let Some(member) = self.shared.members.get(index)
                {
                    member.replace_if_unresponsive();
                }
                unanswered.push(number);
                let attempt = request(self.pinned_to(number));
                running.push(async move { (number, attempt.await) });
                // Advance now, so that if the caller gives up, its next request does not start at an unresponsive
                // member again.
                current.store(number, Ordering::Relaxed);
                next += 1;
                next_start = Instant::now() + self.shared.cluster.timeout;
            }

            let (number, result) = tokio::select! {
                biased;
                Some(finished) = running.next() => finished,
                () = sleep_until(next_start) => continue,
                () = self.shared.cluster.replaced.notified() => {
                    next_start = Instant::now();
                    continue;
                }
            };
            unanswered.retain(|other| *other != number);
            let error = match result {
                Err(error) if error.is_member_failure() => error,
                response => {
                    current.store(number, Ordering::Relaxed);
                    return response;
                }
            };

            next_start = Instant::now() + RETRY_PAUSE;
            if self.has_awaited_first_lookup() && Instant::now() < lookup_deadline {
                round = next..next + member_count;
                failures.clear();
            } else if round.contains(&number) {
                failures.push(error);
            }
        }

        // An attempt outside the round may have been executed, whatever these errors say.
        Err(Error::Unknown(Error::combine(&failures).to_string()))
    }

    fn pinned_to(&self, member: usize) -> Self {
        Self {
            shared: Arc::clone(&self.shared),
            pinned_member: Some(member),
        }
    }
}
