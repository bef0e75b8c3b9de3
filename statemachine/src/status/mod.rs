//! What a sandbox records about its phase: its cause, and what it waits for.

pub(crate) mod cause;
pub(crate) mod legacy_reasons;
pub(crate) mod wait;
