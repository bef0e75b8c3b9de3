//! Sandboxes that are virtual machines.

pub mod counter;
mod crashes;
mod dev;
mod disks;
mod e2b;
mod engines;
mod full_disks;
mod hardware;
pub mod harness;
pub mod saving;
mod speed;
