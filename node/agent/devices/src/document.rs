//! Parses YAML, which includes JSON, into a tree whose scalars are all text.
//!
//! The field decides what a scalar means, so `name: 0` and `name: "0"` are the same, as in other container engines.

use std::collections::HashMap;

use granit_parser::{Event, Options, Parser, ScalarStyle, StrInput};
use serde_json::{Map, Value};

use crate::error::Defect;

/// The deepest nesting. A CDI file needs seven levels.
const MAX_DEPTH: usize = 16;
/// The largest tree, counting every use of an alias. Each value counts [`VALUE_BYTES`] and its text.
const MAX_TREE_BYTES: usize = 32 << 20;
const VALUE_BYTES: usize = 64;

/// Parses the only document. A key whose value is null is left out.
pub(crate) fn parse(text: &str) -> Result<Value, Defect> {
    let parser = Parser::new_from_str_with_options(text, Options::default());
    let mut builder = Builder { parser, anchors: HashMap::new(), bytes: 0 };
    let document = builder.value(0)?.filter(|value| !value.is_null());
    let document = document.ok_or_else(|| Defect::Invalid("it is empty".to_owned()))?;
    while let Some(further) = builder.value(0)? {
        if !further.is_null() {
            return Err(Defect::Invalid("it has more than one document".to_owned()));
        }
    }
    Ok(document)
}

struct Builder<'a> {
    parser: Parser<'a, StrInput<'a>>,
    anchors: HashMap<usize, Anchored>,
    bytes: usize,
}

/// A value that aliases may repeat.
struct Anchored {
    value: Value,
    bytes: usize,
}

impl Builder<'_> {
    /// The next value, or `None` at the end of the enclosing list, mapping or input.
    fn value(&mut self, depth: usize) -> Result<Option<Value>, Defect> {
        let (event, line) = loop {
            let next = self.parser.next().transpose();
            match next.map_err(|error| invalid(error.marker().line(), &error.info()))? {
                None | Some((Event::SequenceEnd { .. } | Event::MappingEnd { .. }, _)) => return Ok(None),
                Some((event, span)) if event.is_node() => break (event, span.start.line()),
                Some(_) => {}
            }
        };
        let before = self.bytes;
        let aliased = event.alias_id().map(|id| self.anchors.get(&id));
        self.bytes += match aliased {
            Some(Some(anchored)) => anchored.bytes,
            _ => VALUE_BYTES + event.scalar().map_or(0, |(text, _)| text.len()),
        };
        if depth > MAX_DEPTH || self.bytes > MAX_TREE_BYTES {
            return Err(invalid(line, "it is nested too deeply, or has too many values"));
        }
        if let Some(anchored) = aliased {
            let anchored =
                anchored.ok_or_else(|| invalid(line, "an alias refers to a value that contains it"))?;
            return Ok(Some(anchored.value.clone()));
        }
        let value = match &event {
            Event::Scalar { value, style: ScalarStyle::Plain { .. }, .. }
                if matches!(&**value, "" | "~" | "null") =>
            {
                Value::Null
            }
            Event::Scalar { value, .. } => Value::from(&**value),
            Event::SequenceStart { .. } => {
                std::iter::from_fn(|| self.value(depth + 1).transpose()).collect::<Result<_, _>>()?
            }
            _ => self.mapping(depth + 1, line)?,
        };
        if let Some(id) = event.anchor_id() {
            // A chain of aliases would otherwise evade the limit.
            if depth + height(&value) > MAX_DEPTH {
                return Err(invalid(line, "it is nested too deeply"));
            }
            self.anchors.insert(id, Anchored { value: value.clone(), bytes: self.bytes - before });
        }
        Ok(Some(value))
    }

    fn mapping(&mut self, depth: usize, line: usize) -> Result<Value, Defect> {
        let mut entries = Map::new();
        while let Some(key) = self.value(depth)? {
            let Value::String(key) = key else { return Err(invalid(line, "a key must be text")) };
            if entries.contains_key(&key) {
                return Err(invalid(line, &format!("the key {key:?} occurs twice")));
            }
            entries.insert(key, self.value(depth)?.unwrap_or_default());
        }
        entries.retain(|_, value| !value.is_null());
        Ok(entries.into())
    }
}

/// The number of levels below a value.
fn height(value: &Value) -> usize {
    let highest = match value {
        Value::Array(items) => items.iter().map(height).max(),
        Value::Object(entries) => entries.values().map(height).max(),
        _ => None,
    };
    highest.map_or(0, |below| below + 1)
}

fn invalid(line: usize, why: &str) -> Defect {
    Defect::Invalid(format!("line {line}: {why}"))
}
