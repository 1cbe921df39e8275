//! Describes the state of a shard to its callers, in views, in surveys, and in the details of events and replies.

mod details;
pub(super) mod survey;
mod view;
