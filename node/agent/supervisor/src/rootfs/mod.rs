//! Prepares the files of a sandbox before its first process runs. The runtimes of containers and of virtual machines share
//! this.

pub mod disk_reserve;
pub mod home;
pub mod home_owner;
pub mod layers;
pub mod passwd;
pub mod profile;
pub mod program;
pub(crate) mod tmpfs;
pub mod trust;
