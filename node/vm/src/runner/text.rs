//! Error messages.

use std::fmt::Display;
use std::io;

const MAX_CHARACTERS: usize = 1000;

/// Makes text from QEMU or the guest safe to show: one bounded line without control characters.
pub(super) fn printable(text: impl Display) -> String {
    let text = text.to_string();
    text.trim().chars().take(MAX_CHARACTERS).map(|c| if c.is_control() { ' ' } else { c }).collect()
}

/// Prefixes an error with what failed.
pub(super) fn cannot<E: Into<io::Error>>(what: impl Display) -> impl FnOnce(E) -> io::Error {
    move |error| {
        let error = error.into();
        io::Error::new(error.kind(), format!("cannot {what}: {error}"))
    }
}
