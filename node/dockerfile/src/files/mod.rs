//! Selects, visits and packs the files of a context or a layer.

mod capabilities;
mod chmod;
mod compression;
pub mod entries;
mod filter;
mod owner;
mod pattern;
mod walk;

pub use self::capabilities::{CAPABILITIES, CAPABILITIES_RECORD, capabilities};
pub use self::chmod::Chmod;
pub use self::compression::{compress, decompress, is_archive};
pub use self::entries::MAX_BYTES;
pub use self::filter::Filter;
pub use self::owner::Owner;
pub use self::pattern::Pattern;
pub use self::walk::{Listing, Node, list, walk, walk_with};
