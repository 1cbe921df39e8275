//! Semaphores and pools.
//!
//! A *pool* is a semaphore whose permits are named or numbered *members*. An operator can take members out of service.
//!
//! - **M1** A holder gets exclusive use of one member per permit. A request is granted if its permits and those in use
//!   fit into the pool, not counting free members that are out of service. A removed member that is still held counts
//!   as in use only in a numbered pool. The request's own capacity only limits which slots it accepts; if necessary, a
//!   free named member moves to a vacant slot below that capacity.
//! - **M2** Changing a pool never ends a hold, and members that become available are granted immediately. A member
//!   never has two holders, even if it is removed and added again. Nor does that return it to service.
//! - **M3** A grant picks the member that has been free the longest, even after a recovery.
//! - **G6** Each semaphore holder gets a `permit_slot` that is below the capacity and unique among the key's holders.

mod definitions;
mod members;
pub(super) mod permit_slots;
pub(super) mod pool_state;
