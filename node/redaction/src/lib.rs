//! Makes text from a user or a sandbox safe to show or to pass on. Internal to Sandkeeper: any release may change it,
//! except for the items that `sandkeeper-proto` re-exports.
//!
//! [`Redactor`] hides secrets, [`text`] also escapes and shortens, and [`shell_word`] quotes for a shell.

mod assignments;
mod e2b_key;
mod formats;
mod redactor;
mod service_keys;
mod shell;
#[cfg(test)]
mod tests;
pub mod text;

pub use e2b_key::{E2B_KEY_PREFIX, from_e2b_key, to_e2b_key};
pub use redactor::{REDACTED, Redactor, SEARCH_MARGIN, TextKind};
pub use shell::shell_word;
