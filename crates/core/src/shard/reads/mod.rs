//! Read access to a shard. A read changes nothing, and its caller must not expose it before the commit (G1).

mod availability;
mod obstacles;
pub mod scan;
pub(super) mod survey;
mod view;
