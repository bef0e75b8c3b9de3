//! The wall clock, the search for programs, and atomic files, for all crates but the state machine.
//!
//! Internal to Sandkeeper: any release may change it.

pub mod programs;
mod replacement;
pub mod unix_time;

pub use replacement::Replacement;
