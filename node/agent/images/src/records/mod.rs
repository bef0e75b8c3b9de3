//! Operations on the store's records, each of which gives one image a name.

mod listed;
mod pin;
mod superseded;

pub use self::listed::ListedImage;
