//! Building images from Dockerfiles.

mod comparison;
mod faults;
pub mod harness;
mod instructions;
pub mod isolation;
mod journeys;
pub mod mirror;
