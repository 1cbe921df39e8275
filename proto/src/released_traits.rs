//! Traits that released messages had, and that the generator no longer derives because of their newer fields.
//!
//! Equal messages must have equal hashes, so a hash may leave out fields.

use std::hash::{Hash, Hasher};

use crate::v1::{FreezeResponse, PromoteResponse};

impl Eq for FreezeResponse {}

impl Hash for FreezeResponse {
    fn hash<H: Hasher>(&self, state: &mut H) {
        (&self.freeze, &self.scope).hash(state);
    }
}

impl Eq for PromoteResponse {}

impl Hash for PromoteResponse {
    fn hash<H: Hasher>(&self, state: &mut H) {
        (&self.promotion, self.is_held).hash(state);
    }
}
