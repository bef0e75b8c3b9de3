//! Persistent volumes, driven through the command line.

mod agent_loss;
mod containers;
mod damage;
mod drains;
mod full_disk;
mod hints;
mod kills;
mod life_cycle;
mod named;
mod relay;
mod restore;
mod rollback;
mod s3;
mod simulated;
mod snapshots;
mod steps;
mod store_faults;
mod templates;
