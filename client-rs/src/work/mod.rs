//! Runs work under locks, so that both end together.
//!
//! Invariant: work that has begun is never dropped, and its locks are only released after its end. So a [`run`] is a
//! task of its own, which its caller can only tell to [`stop`]. [`attempt`] is what that task does, with one lock or
//! with [`several_keys`], and a [`leader`] repeats it.

mod attempt;
pub(crate) mod error;
mod leader;
pub(crate) mod run;
mod several_keys;
pub(crate) mod stop;
