//! The harness of the cluster tests: it runs the real binary on real sockets and disks.
//!
//! Tests wait for conditions ([`eventually`]), never for a fixed time. Dropping a [`Cluster`] kills its processes and
//! removes its mounts and its directory. The directory is kept if the test failed.

// This crate is test code, which fails by panicking.
#![allow(clippy::missing_panics_doc, clippy::print_stderr)]

mod api;
mod binary;
pub mod chaos;
mod cluster;
mod ended;
pub mod faketime;
mod leftovers;
mod links;
pub mod liveness_log;
pub mod planted;
mod process;
mod proxy;
mod quantile;
mod raw;
mod requests;
mod scrape;
pub mod scripts;
mod status;
pub mod store_objects;
mod strace;
mod synthetic_image;

pub use api::Api;
pub use binary::{binary, build, cargo, command_of};
pub use cluster::{
    AgentOptions, AgentProcess, CLUSTER_NAME, Cluster, ClusterOptions, NodeProcess, Security, VolumeOptions,
    VolumeStore,
};
pub use ended::{Ended, run_command, run_program, run_to_end};
pub use links::{Conditions, Counters, Link, LinkFault, Links, Party, Quality};
pub use process::{
    Process, alive, bytes_in, children_of, open_files, peak_resident_bytes, processor_time, resident_bytes,
};
pub use proxy::{Cut, Proxy};
pub use quantile::quantile;
pub use raw::{Metadata, Raw, RawChannel, Refused, refused};
pub use requests::{by_id, by_name, get, shell};
pub use sandkeeper_transport::tls::Dialer;
pub use scrape::{http_get, http_get_with, scrape};
pub use status::NodeStatus;
pub use strace::Strace;
pub use synthetic_image::{SyntheticImage, verify_image};
pub use test_wait::{LONG, blocking, eventually, eventually_for};
