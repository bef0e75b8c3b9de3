//! Sandboxes that are virtual machines.

mod counter;
mod crashes;
mod full_disks;
pub mod harness;
mod saving;
mod speed;
