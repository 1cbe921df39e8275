//! The result of a simulation.

/// The result of a run that finished.
#[derive(Debug)]
pub struct Report {
    pub seed: u64,
    /// The numbers of grants, and of all events that clients have observed.
    pub grants: usize,
    pub events: usize,
    /// The number of grants to lock objects.
    pub object_grants: usize,
    /// The number of grants to programs on generated stubs.
    pub stub_grants: usize,
    /// The number of faults that were injected.
    pub faults: usize,
    /// All events that clients recorded, one per line. Two runs of the same seed have the same trace.
    pub trace: String,
}
