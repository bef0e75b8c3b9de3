//! The tree of a parsed document, and errors that point into it.

use std::collections::HashMap;
use std::fmt;
use std::rc::Rc;

use sandkeeper_client::text;

use crate::parse_error::ParseError;

/// A value and the line on which it starts. A clone shares its content.
#[derive(Clone, Debug)]
pub struct Node {
    pub line: usize,
    pub value: Value,
}

/// A scalar keeps its text, because only the field that receives it knows whether `1.10` is a number.
#[derive(Clone, Debug)]
pub enum Value {
    Null,
    /// A JSON string, or any YAML scalar other than null.
    Text(Rc<str>),
    /// A JSON number or boolean.
    Literal(Rc<str>),
    List(Rc<[Node]>),
    Map(Rc<[(Key, Node)]>),
}

/// A key of a mapping.
#[derive(Clone, Debug)]
pub struct Key {
    pub line: usize,
    pub text: Rc<str>,
}

impl Node {
    /// The text of a scalar.
    pub fn text(&self) -> Result<&str, Error> {
        match &self.value {
            Value::Text(text) | Value::Literal(text) => Ok(text),
            Value::Null => Err(self.error("the value is empty or null; if you mean text, put it in quotes")),
            Value::List(_) => Err(self.expected("a single value")),
            Value::Map(_) => Err(self.error(
                "expected a single value, found a mapping; put text that contains `: ` or `{` in quotes",
            )),
        }
    }

    /// The entries of a mapping.
    pub fn entries(&self) -> Result<&[(Key, Node)], Error> {
        match &self.value {
            Value::Map(entries) => Ok(entries),
            _ => Err(self.expected("a mapping of keys to values")),
        }
    }

    /// Parses the text of a scalar.
    pub fn parse<T>(&self, parser: impl FnOnce(&str) -> Result<T, ParseError>) -> Result<T, Error> {
        parser(self.text()?.trim()).map_err(|message| self.error(message))
    }

    /// An error at this node.
    pub fn error(&self, message: impl Into<String>) -> Error {
        Error::new(self.line, message)
    }

    /// The error for a node of the wrong type.
    pub fn expected(&self, what: &str) -> Error {
        let found = match &self.value {
            Value::Null => "no value".to_owned(),
            Value::Text(text) | Value::Literal(text) => format!("`{text}`"),
            Value::List(_) => "a list".to_owned(),
            Value::Map(_) => "a mapping".to_owned(),
        };
        self.error(format!("expected {what}, found {found}"))
    }
}

/// Fails if a key occurs twice.
pub(super) fn check_unique(entries: &[(Key, Node)]) -> Result<(), Error> {
    let mut lines = HashMap::with_capacity(entries.len());
    for (Key { line, text }, _) in entries {
        if let Some(first) = lines.insert(text, line) {
            let place = if first == line { String::new() } else { format!(", first on line {first}") };
            return Err(Error::new(*line, format!("the key `{text}` occurs twice{place}; remove one")));
        }
    }
    Ok(())
}

/// What is wrong with a document, and where.
#[derive(Debug)]
pub struct Error {
    pub line: usize,
    /// The path to the field, such as `volumes[0].path`. Empty if the error is not about a field.
    field: String,
    pub message: String,
}

impl Error {
    pub fn new(line: usize, message: impl Into<String>) -> Self {
        Self { line, field: String::new(), message: message.into() }
    }

    /// Prepends a key, or an index such as `[0]`, to the path of the field.
    pub fn within(mut self, parent: &str) -> Self {
        let dot = if self.field.is_empty() || self.field.starts_with('[') { "" } else { "." };
        self.field = format!("{parent}{dot}{}", self.field);
        self
    }

    /// The field and the message, without the line.
    pub fn detail(&self) -> String {
        let Self { field, message, .. } = self;
        text::error(&if field.is_empty() { message.clone() } else { format!("{field}: {message}") })
    }
}

impl fmt::Display for Error {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "line {}: {}", self.line, self.detail())
    }
}
