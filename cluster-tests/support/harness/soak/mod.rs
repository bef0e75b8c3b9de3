//! Leak detection for the `soak` program.

pub mod report;
pub mod tables;
