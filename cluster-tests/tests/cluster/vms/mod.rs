//! Sandboxes that are virtual machines.

mod counter;
mod crashes;
pub mod harness;
mod saving;
mod speed;
