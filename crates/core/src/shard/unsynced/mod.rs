//! Stores that can lose committed steps: background fsync, doubt and the grant pause.
//!
//! - **S1** A step's reply and events may be sent before its fsync only if all its effects expire within a configured
//!   bound, and it ends no hold except by an unlock with that hold's request ID. A power loss may drop such a step, but
//!   only together with all later steps.
//! - **S2** After such a loss, the shard pauses grants for the length of that bound.
//! - **S3** A recovered hold whose unlock may have been lost is *in doubt* until its client renews or resumes it. Until
//!   then, no other request can confirm the hold, such as a retry, a re-entry or a token check. A client that resumes a
//!   hold whose grant was lost is told that it does not hold the lock. After a store rollback, which can lose any kind
//!   of step, this applies to all tickets except manual holds.

mod conflicts;
mod pause;
mod safe_to_lose;
