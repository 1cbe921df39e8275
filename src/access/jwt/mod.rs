//! Workload identities: a pod or CI job authenticates with a JWT that its platform has signed.
//!
//! [`issuers`] reads the access file's entries, and [`verifier`] checks tokens against them. [`fetch`] downloads an
//! issuer's [`keys`]. design/workload-identities.md explains the decisions.
//!
//! Invariant: no log line or error contains a token, or a claim whose signature has not been verified.
//!
//! All five clients recognize the `UNAUTHENTICATED` messages of this module by their start, "the JWT". Keep it.

mod crypto;
pub(super) mod fetch;
pub(super) mod issuers;
pub(super) mod keys;
pub(super) mod verifier;
