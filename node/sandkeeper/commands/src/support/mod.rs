//! Input, output and error messages that commands of several subjects share.

pub mod destination;
pub mod prompt;
pub mod version_check;
