//! Refuses requests whose wait would cause a deadlock (rule C3 of `ticketlock-core`).

use std::sync::Arc;

use ticketlock_core::command::Command;
use ticketlock_core::deadlock::WaitGraph;
use ticketlock_core::output::Obstacle;
use ticketlock_core::types::RefusedReason;

use super::Shards;

impl Shards {
    /// Refuses the latest request of an owner if it would close a cycle of owners that wait for each other.
    ///
    /// Order: each request is added to its shard and to the latest requests before it is checked. So the latest request
    /// of a cycle finds all others. Only this one is refused, because later requests are ignored. The shards are read
    /// one after the other, but the result is consistent: a request that still waits has waited since the check began,
    /// and its owner has released nothing in the meantime.
    pub(in crate::service) fn refuse_deadlock(&self, owner: &Arc<str>) {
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
                reason: RefusedReason::Deadlock,
                by: Obstacle::Deadlock(cycle.into()),
            };
            self.for_key(&latest.key).call(command, |_| {});
        }
    }
}
