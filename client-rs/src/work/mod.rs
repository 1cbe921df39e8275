//! Runs work under locks, so that both end together.
//!
//! Invariant: work that has begun is never dropped, and its locks are only released after its end. So a [`run`] is a
//! task of its own, which its caller can only tell to [`stop`]. [`attempt`] is what that task does, with one lock or
//! with [`several_keys`], and a [`leader`] repeats it. An attempt has an [`ending`], from which its result follows.
//!
//! A run starts no further task. Each cause of a stop raises a [`signal`] where it occurs: a [`loss`] and the
//! [`time_limit`] do that on the client's thread, so they also reach work that never awaits anything.

pub(crate) mod attempt;
mod ending;
pub(crate) mod error;
mod leader;
mod loss;
pub(crate) mod run;
mod several_keys;
pub(crate) mod signal;
pub(crate) mod stop;
mod time_limit;
