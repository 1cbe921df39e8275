//! The callback API: `run`, `run_many` and `lead`. In this module, a *run* is one such call.
//!
//! Invariant: once a callback has started, its future is never dropped, and its locks are released only after it exits.
//! Each [`run`] is therefore a separate task, which its caller can only ask to [`stop`]. That task makes an [`attempt`]
//! with one lock or with [`multi_key`], and a [`leader`] makes attempts in a loop. Each attempt produces an
//! [`ending`], from which the result is derived.
//!
//! Cancellation needs no additional task, because each cause raises a [`signal`] directly. A lock [`loss`] and the
//! [`run_timeout`] do so on the client's thread, so they also reach a callback that never awaits.

pub(crate) mod attempt;
pub(crate) mod borrowing;
mod ending;
pub(crate) mod error;
mod leader;
mod loss;
mod multi_key;
pub(crate) mod run;
mod run_timeout;
pub(crate) mod signal;
pub(crate) mod stop;
