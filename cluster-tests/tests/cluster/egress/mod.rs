//! Egress rules, secrets in headers, and the policies of namespaces. Real clients call the servers of [`world`].

mod bad_input;
mod benchmark;
mod bypasses;
mod clients;
mod company;
mod connections;
mod failures;
mod local_dns;
mod logs;
mod parity;
mod policy;
mod restore;
mod rig;
mod rotation;
mod rules;
mod runtimes;
mod secrets;
mod trust;
mod updates;
pub mod world;
