//! A restart of the server in the model.

use std::time::Duration;

use ticketlock_core::types::{OnDisconnect, Time};

use super::{Model, RECOVERY_GRACE};

impl Model {
    /// Simulates that the server restarts and recovers its records (T4).
    pub fn restart(&mut self) {
        let now = self.now;
        for end in &mut self.ends {
            end.until = now.after(super::REQUEST_MEMORY);
        }

        for ticket in &mut self.tickets {
            // Leases start again, except for clients that have been silent since an earlier restart.
            let now = *ticket.restarted_at.get_or_insert(now);
            let recovered = now.after(RECOVERY_GRACE);
            ticket.since = now;
            let wait_start = ticket.hold.as_ref().map_or(ticket.times_since.min(now), |_| now);
            ticket.timeout_at = ticket.wait_timeout.map(|wait| wait_start.after(wait));
            ticket.skip_at = Some(recovered);
            ticket.away_wait_left = super::AWAY_WAIT;
            ticket.skip_count = 0;
            ticket.withdrawal_count = 0;
            ticket.withdrawn_grant = None;

            let mut promised = Time(0);
            if let Some(hold) = &mut ticket.hold {
                hold.waited = Duration::ZERO;
                hold.max_hold_end = ticket.max_hold.map(|max| ticket.times_since.after(max));
                hold.lease_end = now.after(ticket.ttl.max(ticket.longest_lease));
                promised = hold.lease_end;
                hold.lease_end = hold.max_hold_end.map_or(hold.lease_end, |max| hold.lease_end.min(max));
                hold.promised_end = hold.lease_end;
                hold.ack_deadline = hold.ack_deadline.map(|_| recovered);
                let has_outcome = hold.ack_deadline.is_some() && hold.previous_outcome != Default::default();
                hold.outcome_limit = hold.outcome_limit.filter(|_| has_outcome);
            }

            for claim in &mut ticket.claims {
                claim.stream = None;
                claim.has_default_policy = false;
                claim.kept_until = match claim.on_disconnect {
                    OnDisconnect::Grace(grace) => Some(recovered.max(now.after(grace)).max(promised)),
                    OnDisconnect::Lease if ticket.hold.is_some() => None,
                    _ => Some(recovered.max(promised)),
                };
            }
        }

        self.grant_all_keys();
    }
}
