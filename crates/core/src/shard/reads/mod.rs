//! Read access to a shard: key views, availability, and surveys of the longest holds and waits.

mod availability;
pub(super) mod survey;
mod view;
