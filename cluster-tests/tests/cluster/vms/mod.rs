//! Sandboxes that are virtual machines.

mod counter;
mod crashes;
mod dev;
mod disks;
mod e2b;
mod engines;
mod full_disks;
mod hardware;
pub mod harness;
mod saving;
mod speed;
