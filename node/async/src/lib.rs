//! Blocking work and back-off, for all other crates. Internal to Sandkeeper: any release may change it.
//!
//! It touches only tokio's blocking pool.

mod backoff;
mod blocking;

pub use backoff::Backoff;
pub use blocking::{blocking, discard, run_inline, runs_inline, try_blocking};
