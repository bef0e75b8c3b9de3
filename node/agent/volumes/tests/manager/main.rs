//! Tests of the volume manager, with a real store and a leader that the test plays.

mod checkpoints;
mod crashes;
mod fixture;
mod moves;
mod repairs;
mod space;
mod startup;
mod virtual_machines;
mod wrong_store;
