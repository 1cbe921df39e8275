//! Rejects lock requests that would deadlock by waiting (rule C3 of `ticketlock-core`).

use std::sync::Arc;

use ticketlock_core::command::{Command, Removal};
use ticketlock_core::deadlock::WaitGraph;

use super::Shards;

impl Shards {
    /// Rejects an owner's latest request if it would complete a cycle of owners waiting for each other.
    ///
    /// Order: each request is added to its shard and to `latest_requests` before this check, so the last request of a
    /// cycle sees all the others. Only that request is rejected, because a check ignores requests newer than its own.
    /// The shards are read one at a time, but the result is still consistent: a request that is still waiting has been
    /// waiting since the check began, and its owner has released nothing in the meantime.
    pub(in crate::service) fn reject_deadlock(&self, owner: &Arc<str>) {
        let requests = &self.context.latest_requests;
        let Some(latest) = requests.get(owner) else { return };
        let graph = WaitGraph::collect(owner, |owner| {
            let request = requests.get(owner).filter(|request| request.number <= latest.number)?;
            let mut state = self.for_key(&request.key).state.lock();
            let open = state.open().ok()?;
            open.rules.blocked_request(&request.key, request.ticket)
        });
        if let Some(cycle) = graph.deadlock_of(owner) {
            let command = Command::CancelTicket {
                key: Arc::clone(&latest.key),
                ticket: latest.ticket,
                by: Removal::Deadlock(cycle.into()),
            };
            self.for_key(&latest.key).call(command, |_| {});
        }
    }
}
