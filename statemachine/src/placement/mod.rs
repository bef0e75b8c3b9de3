//! Placement: which agent gets a sandbox.
//!
//! An agent fits if it is READY, not cordoned, in the pool, matches the selector, and supports the sandbox and its
//! network mode. It also needs a free slot and enough CPU, memory, disk space, host ports and devices. The sandbox's limits
//! must fit into the agent's total, and its reservation into what is free. A pinned volume or layer allows only its own agent.
//! Placement prefers responsive agents, among them those that are not busy, then the one that has the volumes, then those that
//! have the image, and then follows the leader's [`crate::Placement`]. The leader's [`Constraints`] rule out further agents.

mod choice;
mod constraints;
mod eviction;
mod fit;
mod lacks;
mod ports;
mod shortage;
mod volumes;

pub(crate) use self::choice::{Preference, place, place_on, responsive_agent_suits};
pub(crate) use self::constraints::Constraints;
pub(crate) use self::eviction::{any_fits_after, fits_after_evictions, fits_without, instances_to_evict};
pub(crate) use self::fit::{
    fits_when_empty, is_too_full, lack_of_capacity, lacks_only_slots, waits_for_store,
};
pub(crate) use self::lacks::lacks;
pub(crate) use self::ports::{connect, connectable, network_on};
pub use self::shortage::{Shortage, VolumeShortage};
pub(crate) use self::shortage::{shortage, shortage_under, shortage_when_empty};
