//! The devices that an agent offers, from the files of the Container Device Interface (CDI), up to its version 1.1.
//!
//! An [`Inventory`] is one scan of those files and of the host. It names each physical device once, and has the
//! [`Edits`] that give devices to a container. Everything here blocks.
//!
//! Internal to Sandkeeper: any release may change it.

mod document;
mod edits;
mod error;
mod file;
mod inventory;
mod physical;
#[cfg(test)]
mod tests;

pub use self::edits::{Edits, Node, NodeId, NodeType};
pub use self::error::{InvalidKind, Unavailable};
pub use self::file::{Hook, Mount, Stage, check_kind};
pub use self::inventory::{Inventory, Offer, Sources};
