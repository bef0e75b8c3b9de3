//! Building images from Dockerfiles.

mod comparison;
mod faults;
mod flags;
pub mod harness;
mod hints;
mod instructions;
pub mod isolation;
mod journeys;
pub mod mirror;
mod pulls;
mod runnable;
pub mod upstream;
