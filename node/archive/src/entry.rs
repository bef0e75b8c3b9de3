//! What extraction needs to know about the entries of a directory.

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    Directory,
    Link,
    Other,
}

/// How a file is opened.
#[derive(Clone, Copy)]
pub(crate) enum Access {
    Read,
    /// For writing, and it must not exist.
    Create,
    Write,
    /// For writing, and it loses its content.
    Overwrite,
}

#[derive(Clone, Copy)]
pub(crate) struct Ownership {
    pub uid: u32,
    pub mode: u32,
}
