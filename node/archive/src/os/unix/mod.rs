//! Files on Linux and macOS.

mod handle;
mod links;
mod reading;
mod writing;

pub(crate) use self::handle::Handle;
pub(crate) use self::links::resolve_trusted;
pub(crate) use self::reading::{data_ranges, has_other_type, is_kernel, open_regular};
pub(crate) use self::writing::{apply, effective_user, is_directory_error, remove_tree, set_directory_mode};
