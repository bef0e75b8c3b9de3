//! Sandboxes that are virtual machines.

pub mod harness;
