//! Builds trees from JSON.
//!
//! serde_json reports neither the position of a value nor the text of a number. It reads one byte at a time and looks
//! ahead by at most one, so both follow from how much of the text it has read.

use std::cell::{Cell, RefCell};
use std::{fmt, io};

use serde::de::{self, DeserializeSeed, Deserializer, MapAccess, SeqAccess, Visitor};

use super::budget::{Budget, Size};
use super::node::{Error, Key, Node, Value, check_unique};

/// Why a text was not parsed.
pub enum JsonError {
    /// The text is not JSON.
    Syntax(Error),
    /// The text exceeds a limit or repeats a key.
    Rejected(Error),
}

impl JsonError {
    pub fn into_error(self) -> Error {
        let (Self::Syntax(error) | Self::Rejected(error)) = self;
        error
    }
}

/// Parses consecutive values.
pub fn parse(text: &str, budget: Budget) -> Result<Vec<Node>, JsonError> {
    let source = Source {
        text,
        offset: Cell::new(0),
        line: Cell::new(1),
        token_line: Cell::new(1),
        budget: RefCell::new(budget),
        rejection: Cell::new(None),
    };
    let mut parser = serde_json::Deserializer::from_reader(&source);
    let mut values = Vec::new();
    // `end` skips white space, and fails if another value follows.
    while parser.end().is_err() {
        match (Seed { source: &source, depth: 0 }).deserialize(&mut parser) {
            Ok(value) => values.push(value),
            Err(error) => {
                return Err(source.rejection.take().map_or_else(|| syntax(&error), JsonError::Rejected));
            }
        }
    }
    Ok(values)
}

fn syntax(error: &serde_json::Error) -> JsonError {
    let message = error.to_string();
    let cause = message.rsplit_once(" at line ").map_or(message.as_str(), |(cause, _)| cause);
    JsonError::Syntax(Error::new(error.line(), format!("invalid JSON at column {}: {cause}", error.column())))
}

/// The text and the state of its parser.
struct Source<'a> {
    text: &'a str,
    /// The number of bytes read.
    offset: Cell<usize>,
    /// The line of the next byte.
    line: Cell<usize>,
    /// The line of the last byte read that is not white space.
    token_line: Cell<usize>,
    budget: RefCell<Budget>,
    /// Carries an [`Error`] past serde_json, whose errors hold only text.
    rejection: Cell<Option<Error>>,
}

impl io::Read for &Source<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let Some(&byte) = self.text.as_bytes().get(self.offset.get()) else { return Ok(0) };
        let Some(first) = buffer.first_mut() else { return Ok(0) };
        *first = byte;
        self.offset.set(self.offset.get() + 1);
        if byte == b'\n' {
            self.line.set(self.line.get() + 1);
        } else if !byte.is_ascii_whitespace() {
            self.token_line.set(self.line.get());
        }
        Ok(1)
    }
}

/// Builds one node inside `depth` lists and mappings.
#[derive(Clone, Copy)]
struct Seed<'a> {
    source: &'a Source<'a>,
    depth: usize,
}

impl Seed<'_> {
    fn reject<E: de::Error>(self, error: Error) -> E {
        self.source.rejection.set(Some(error));
        E::custom("rejected")
    }

    /// Counts the node that the parser has reached, and returns its line.
    fn count<E: de::Error>(self, text: &str) -> Result<usize, E> {
        let line = self.source.token_line.get();
        let spent = self.source.budget.borrow_mut().spend(Size::for_text(text), self.depth, line);
        spent.map(|()| line).map_err(|error| self.reject(error))
    }

    fn literal<E: de::Error>(self, text: &str) -> Result<Node, E> {
        Ok(Node { line: self.count(text)?, value: Value::Literal(text.into()) })
    }

    /// The number that the parser has just read, as it was written.
    fn number<E: de::Error>(self) -> Result<Node, E> {
        let read = &self.source.text.as_bytes()[..self.source.offset.get()];
        let end = read.iter().rposition(u8::is_ascii_digit).map_or(0, |last| last + 1);
        let before = read[..end].iter().rposition(|byte| !byte.is_ascii_digit() && !b"+-.eE".contains(byte));
        self.literal(&String::from_utf8_lossy(&read[before.map_or(0, |before| before + 1)..end]))
    }

    fn child(self) -> Self {
        Self { depth: self.depth + 1, ..self }
    }
}

impl<'de> DeserializeSeed<'de> for Seed<'_> {
    type Value = Node;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Node, D::Error> {
        deserializer.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for Seed<'_> {
    type Value = Node;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("a JSON value")
    }

    fn visit_unit<E: de::Error>(self) -> Result<Node, E> {
        Ok(Node { line: self.count("")?, value: Value::Null })
    }

    fn visit_bool<E: de::Error>(self, value: bool) -> Result<Node, E> {
        self.literal(if value { "true" } else { "false" })
    }

    fn visit_i64<E: de::Error>(self, _: i64) -> Result<Node, E> {
        self.number()
    }

    fn visit_u64<E: de::Error>(self, _: u64) -> Result<Node, E> {
        self.number()
    }

    fn visit_f64<E: de::Error>(self, _: f64) -> Result<Node, E> {
        self.number()
    }

    fn visit_str<E: de::Error>(self, text: &str) -> Result<Node, E> {
        Ok(Node { line: self.count(text)?, value: Value::Text(text.into()) })
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<Node, A::Error> {
        let line = self.count("")?;
        let mut items = Vec::new();
        while let Some(item) = list.next_element_seed(self.child())? {
            items.push(item);
        }
        Ok(Node { line, value: Value::List(items.into()) })
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Node, A::Error> {
        let line = self.count("")?;
        let mut entries = Vec::new();
        while let Some(text) = map.next_key::<String>()? {
            let key = Key { line: self.count(&text)?, text: text.into() };
            entries.push((key, map.next_value_seed(self.child())?));
        }
        check_unique(&entries).map_err(|error| self.reject::<A::Error>(error))?;
        Ok(Node { line, value: Value::Map(entries.into()) })
    }
}
