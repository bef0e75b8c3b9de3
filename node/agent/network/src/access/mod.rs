//! The ways into and out of one sandbox's network that runtimes, tasks and builds use.

mod builds;
mod connections;
mod dial;
mod tap;

pub use self::connections::Connection;
pub(crate) use self::connections::Snapshot;
pub use self::tap::{GuestNetwork, TAP};
