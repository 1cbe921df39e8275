//! What operators can do: freezes, promotions, manual holds and revokes.
//!
//! A *freeze* lets an operator suspend grants for a key or prefix.
//!
//! - **F1** A key is frozen while any freeze covers it. On a frozen key, only promoted tickets are granted. Holders can
//!   still renew and reenter, and waiters keep their queue positions.
//! - **F2** A freeze expires at a fixed time. A recovery computes the remaining time from the wall clock, capped at the
//!   freeze's full duration.
//! - **Q7** An operator can *promote* a waiter, which moves it to the head of the queue and exempts it from freezes.
//!   The other waiters are notified, and the operator can remove the overtaken ones in the same step. A ticket that
//!   moves to the tail (Q2) loses its promotion.
//! - **T8** A *manual* hold is taken by an operator and has no client. It queues like a connected request, and is
//!   released at a fixed time as if by an unlock. Clients can neither renew nor unlock it.
//! - **T9** When operators ask a holder to release its lock, the earliest deadline applies until the hold ends, even
//!   across restarts. A client that resumes the hold is told again. A run that stops for this reason records the operator.

pub(super) mod freeze_index;
mod freezes;
pub(super) mod manual;
mod promotions;
mod removals;
mod revokes;
