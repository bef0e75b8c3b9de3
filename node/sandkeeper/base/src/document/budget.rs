//! Limits on the size of a parsed tree. A YAML alias counts as a copy of the value that it refers to.

use super::node::Error;

/// The deepest nesting of lists and mappings. A sandbox in a printed list needs 6 levels.
pub const MAX_DEPTH: usize = 32;
/// The most keys and values. Each takes at least two bytes in a request, so a request of 1 MiB has about half as many.
const MAX_VALUES: usize = 1_000_000;
/// The most text in all keys and values. Only aliases can exceed it, because no file may be larger.
const MAX_TEXT_MIB: usize = 32;

/// The size of a tree or of a part of it.
#[derive(Clone, Copy, Default)]
pub struct Size {
    values: usize,
    bytes: usize,
}

impl Size {
    /// One key or value with this text.
    pub fn for_text(text: &str) -> Self {
        Self { values: 1, bytes: text.len() }
    }
}

/// Counts what a parser has produced.
#[derive(Clone, Copy)]
pub struct Budget {
    used: Size,
    limited: bool,
}

impl Budget {
    /// The budget for input.
    pub fn limited() -> Self {
        Self { used: Size::default(), limited: true }
    }

    /// The budget for text that this program has generated.
    pub fn unlimited() -> Self {
        Self { used: Size::default(), limited: false }
    }

    /// The total so far.
    pub fn used(&self) -> Size {
        self.used
    }

    /// What was spent after the total was `earlier`.
    pub fn since(&self, earlier: Size) -> Size {
        Size { values: self.used.values - earlier.values, bytes: self.used.bytes - earlier.bytes }
    }

    /// Counts a node that is inside `depth` lists and mappings.
    pub fn spend(&mut self, size: Size, depth: usize, line: usize) -> Result<(), Error> {
        self.used.values += size.values;
        self.used.bytes += size.bytes;
        if depth > MAX_DEPTH {
            Err(too_deep(line))
        } else if self.limited && self.used.values > MAX_VALUES {
            let limit = format!("the value count limit of {MAX_VALUES} keys and values");
            Err(Error::new(line, format!("the input exceeds {limit}, with aliases expanded; split it")))
        } else if self.limited && self.used.bytes > MAX_TEXT_MIB << 20 {
            let limit = format!("the alias expansion limit of {MAX_TEXT_MIB} MiB of text");
            Err(Error::new(line, format!("the input exceeds {limit}; use fewer aliases")))
        } else {
            Ok(())
        }
    }
}

/// The error for nesting beyond [`MAX_DEPTH`].
pub(super) fn too_deep(line: usize) -> Error {
    Error::new(line, format!("the input exceeds the nesting depth limit of {MAX_DEPTH} levels"))
}
