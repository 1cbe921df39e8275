//! The end of an audited operation for applications, which only have the released type of errors.

use serde_json::Value;

use super::audit::AuditedOperation;
use crate::status::Failure;

impl AuditedOperation<'_> {
    /// Records the result, and returns it.
    pub fn end<T>(self, result: Result<T, Failure>, describe: impl FnOnce(&T) -> Value) -> Result<T, Failure> {
        // The caller gets its own error back, so the converted one is not needed.
        let _ = self.finish(result.as_ref().map_err(Failure::clone), |value| describe(value));
        result
    }
}
