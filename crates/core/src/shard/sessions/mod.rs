//! Grant acknowledgments, final grants and turn notices (G3, G8, G9, G10). A *session* is one stream that carries many
//! requests of a client.
//!
//! A waiter may have died by the time its turn comes, so the client must acknowledge (ack) some grants. Until it does,
//! it may rely on the lock only for `ack_timeout` (1 s by default). If it misses the ack deadline, the server withdraws
//! the grant and grants the next ticket. The first matching row applies:
//!
//! | Rule | Condition | Ack deadline | Persisted as |
//! |---|---|---|---|
//! | | The request did not wait, or is not on a session. | No ack needed | Acked |
//! | **G10** (*brief* grant) | It asks for *additional permits*. | `ack_timeout` | Unacked, unless G8 also matches |
//! | **G9** (*final* grant) | It is *short* and *simple*, and its session is *responsive*. | No ack needed | Acked |
//! | **G8** | It is *short*, and the store is not shared between servers. | Same as G3 | Acked |
//! | **G3** | Any other request. | `ack_timeout` + `ack_patience` | Unacked |
//!
//! The conditions depend on the session's *idle time*, which is the time since its last message, and on the request's
//! *retention*, which is its TTL or its `GRACE` period, whichever is longer.
//!
//! - *Additional permits*: the session already holds permits of this key under the same owner, and the request asks for
//!   permits, sets `queues_again` and is not a job, `newest` or promoted. A session whose idle time is at most
//!   `ack_timeout` / 50 is exempt if it has sent a message since its latest grant of the key, or if a holder outside
//!   the session owes no ack. Each of these lookups checks at most 64 holders.
//! - *Short*: retention plus `lock_delay` is at most 60 s, and so is `min_hold`.
//! - *Simple*: the request is not a job, and does not use `newest`, `min_hold`, `lock_delay` or the `LEASE` policy.
//! - *Responsive*: the session accepts final grants, and its idle time exceeds neither `ack_timeout` nor a quarter of
//!   the TTL. If retention is over 10 s, `ack_timeout` / 50 replaces `ack_timeout`. Here, `max_hold` caps both the TTL
//!   and the retention.
//!
//! `ack_patience` applies only while the stream is open, and never extends the deadline beyond the lease (G3). A grant
//! that was persisted as acked gets its full lease after a recovery, even if the ack never arrived (G8). If a session
//! sends nothing between a brief grant and its withdrawal, its other waiters that match G10 are dropped when their turn
//! comes, until the session sends another message.
//!
//! A session can opt in to *turn notices*, which ask its client for a message. When a ticket first becomes the next
//! waiter for a held key, it gets a notice if its grant would be final only with such a message. Its turn is expected
//! after the key's mean hold time, divided by the number of holders for a semaphore. It gets no notice if that wait
//! exceeds the allowed idle time by over 0.5 s, if its session holds the key, or during a freeze or a pause. The caller
//! repeats the notice for those 0.5 s.

pub(super) mod ack;
mod ack_conditions;
mod additional_permits;
mod turn_notices;
mod withdrawals;
