//! Whether a failed operation may have been applied.

/// Whether a failed operation may have been applied (INV-5).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Outcome {
    /// Surely not applied.
    Rejected,
    /// May have been applied, now or later.
    Unknown,
}

impl Outcome {
    /// The name in gRPC metadata, responses and metrics.
    pub fn name(self) -> &'static str {
        match self {
            Outcome::Rejected => "rejected",
            Outcome::Unknown => "unknown",
        }
    }
}
