//! The terminals, standard streams and signals of Unix and Windows. Both modules have the same items, and `unix` documents
//! them. [`sandkeeper_system::os`] does the same for files.

#[cfg(any(windows, test))]
mod console_text;
#[cfg(unix)]
mod unix;
#[cfg(windows)]
mod windows;

#[cfg(unix)]
pub use self::unix::*;
#[cfg(windows)]
pub use self::windows::*;
