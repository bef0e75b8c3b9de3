//! The wall clock, the search for programs, atomic files and what differs between operating systems, for all crates but
//! the state machine.
//!
//! Internal to Sandkeeper: any release may change it.

pub mod causes;
mod file_fault;
pub mod os;
pub mod programs;
mod replacement;
pub mod unix_time;

pub use file_fault::FileFault;
pub use replacement::Replacement;
