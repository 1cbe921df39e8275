//! The lock itself: how a request is queued, granted, lost and recovered.
//!
//! Read `state`, `request`, `grant`, `release_step`, `lease`, `end`, `disconnect`, `timers` and `recover` in that order.
//! `hold_end` computes the deadline that they share. The other files each implement one rule, and `indexes` has the
//! lists and maps.
//!
//! Invariant: no eligible waiter is left stranded. After each step, one of these is true for every key with waiters:
//! - The ticket at the head conflicts with a holder or lock delay, the pool has no member for it, or the key is frozen.
//! - Grants are paused after possible data loss (S2).
//! - The client at the head is disconnected, and a timer is set to skip it.
//! - The key is in `grant_backlog`, because it has more pending grants than fit into one step.
//!
//! # Queues
//!
//! - **Q1** Each key has one FIFO queue. The ticket at the head is granted as soon as its mode is compatible with all
//!   holders. Only Q2 and Q7 let another ticket overtake it.
//! - **Q2** A ticket leaves the queue when it is granted, times out, is cancelled or loses its client. If the client at
//!   the head is disconnected but may still reconnect, the queue waits up to `away_wait` and then skips its ticket.
//!   After two skips or two withdrawn grants, the ticket moves to the tail. The tickets of a closed session share one
//!   `away_wait` per key.
//! - **Q3** A ticket is created and attached to its stream atomically, so a disconnect never leaves an orphaned ticket.
//! - **Q4** A key exists only while it has a holder, a waiter or a lock delay.
//!
//! # Grants
//!
//! - **G1** No event, reply or read exposes an uncommitted change.
//! - **G2** The holders of a key are always compatible with each other. Each hold has its own fencing token, and a
//!   key's tokens strictly increase, even across restarts.
//! - **G4** If a hold ends without its client unlocking it, the client is told why, provided that it is reachable.
//! - **G5** The outcome of a hold (such as success or failure) is passed to the next holder if that ticket was already
//!   queued when the hold ended.
//!
//! # Leases and timeouts
//!
//! - **T1** A hold expires with its lease, even if the timer has not fired yet. A lease's expiry never moves backward.
//!   Leases that ran out while the server was stalled get another half TTL.
//! - **T2** A client may rely on any lease that the server sent in response to one of its messages. Only an unlock, an
//!   operator or, with `RELEASE`, closing the stream can end the hold earlier. On a plain stream, a grant's lease counts
//!   only with the default policy, with `LEASE`, or with `GRACE` if nothing but renewals keeps the hold (T6).
//! - **T3** `on_disconnect` determines how long a request outlives its stream.
//! - **T4** A recovery restarts every lease in full, and gives clients `recovery_grace` to resume requests that depend
//!   on a stream. If a client sent nothing during an entire period in which a server was active, that period is
//!   deducted. `min_hold`, `max_hold`, lock delays and wait timeouts do not restart: they count the time during which a
//!   server was active, but not downtime. If the recovered holders of a key conflict, they lose their locks, and the
//!   key stays blocked until their leases would have expired.
//! - **T5** After a lock is lost, the key blocks incompatible requests for its `lock_delay`. However a hold ends, the
//!   key also stays locked until `min_hold` has elapsed since the grant, unless the client cancelled the request before
//!   the grant was sent. A recovered grant counts as sent, because the store does not record whether it was.
//! - **T6** A client can ask that only its own messages keep its hold alive, because an open stream may prove only that
//!   a proxy is running.
//! - **T7** An unlock on behalf of a dead client ends the request as disconnected, regardless of `on_disconnect`.
//! - **T10** If failover is impossible, a renewal does not wait for pending commits, provided that it changes no record
//!   and that a recovery from the committed record would give the hold at least the same lease.
//! - **T11** With the *default* policy, a hold lasts until one TTL after its client's last sign of life: a renewal, or a
//!   stream that keeps the hold alive (T6). After such a stream, that is the longest TTL that the hold has had. It ends
//!   with its stream only if no client can have received the grant. A waiter leaves the queue with its stream, or earlier
//!   if its call's deadline is near, so that it is not granted just as it gives up. The policy is stored as `RELEASE`,
//!   which a recovery keeps for a lease (T4), and each retry reapplies it.

mod absent_waiters;
mod disconnect;
mod end;
pub(super) mod events;
pub(super) mod grant;
mod hold_end;
pub(super) mod indexes;
mod lease;
mod lock_delay;
mod outcomes;
mod recover;
mod release_step;
pub(super) mod request;
mod stalls;
pub(super) mod state;
mod stored_lease;
mod timers;
