//! Untrusted text in error messages.

use std::fmt::Display;

const MAX_CHARACTERS: usize = 1000;

/// Makes text from QEMU or the guest safe to show: one bounded line without control characters.
pub(super) fn printable(text: impl Display) -> String {
    let text = text.to_string();
    text.trim().chars().take(MAX_CHARACTERS).map(|c| if c.is_control() { ' ' } else { c }).collect()
}
