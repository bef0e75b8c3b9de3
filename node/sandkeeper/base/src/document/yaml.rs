//! Builds trees from the events of a YAML parser, and resolves aliases and merge keys.

use std::collections::{HashMap, HashSet};
use std::rc::Rc;

use granit_parser::{ErrorKind, Event, Options, Parser, ScalarStyle, ScanError, StrInput, Tag};

use super::budget::{Budget, Size, too_deep};
use super::lenient;
use super::node::{Error, Key, Node, Value, check_unique};

/// Parses all documents. Fails at an unquoted scalar that `allow_plain` rejects. Each rewrite takes the text's size from
/// `allowance`.
pub fn parse(
    text: &str,
    budget: Budget,
    allowance: &mut usize,
    allow_plain: fn(&str) -> bool,
) -> Result<Vec<Node>, Error> {
    let mut text = text.to_owned();
    loop {
        let (documents, syntax_error) = {
            let mut options = Options::default();
            // As in libyaml and PyYAML.
            options.block_scalar_eof_without_line_feed = true;
            let parser = Parser::new_from_str_with_options(&text, options);
            let mut builder =
                Builder { parser, budget, anchors: HashMap::new(), allow_plain, syntax_error: None };
            let documents: Result<Vec<Node>, Error> =
                std::iter::from_fn(|| builder.node(0, Role::Value).transpose()).collect();
            (documents, builder.syntax_error)
        };
        match syntax_error.and_then(|error| lenient::rewrite(&text, &error)) {
            Some(rewritten) if text.len() <= *allowance => {
                *allowance -= text.len();
                text = rewritten;
            }
            _ => return documents,
        }
    }
}

#[derive(Clone, Copy, PartialEq)]
enum Role {
    /// A key is always text, even if it is spelled `null`.
    Key,
    Value,
}

struct Builder<'a> {
    parser: Parser<'a, StrInput<'a>>,
    budget: Budget,
    /// The completed nodes that have an anchor, by the parser's ID of that anchor.
    anchors: HashMap<usize, (Node, Size)>,
    allow_plain: fn(&str) -> bool,
    /// The error that stopped the parser.
    syntax_error: Option<ScanError>,
}

impl Builder<'_> {
    /// The next node, or `None` at the end of the enclosing list, mapping or input.
    fn node(&mut self, depth: usize, role: Role) -> Result<Option<Node>, Error> {
        let (event, line) = loop {
            let next = self.parser.next().transpose().map_err(|error| {
                let reported = syntax(&error);
                self.syntax_error = Some(error);
                reported
            });
            match next? {
                None | Some((Event::SequenceEnd { .. } | Event::MappingEnd { .. }, _)) => return Ok(None),
                Some((event, span)) if event.is_node() => break (event, span.start.line()),
                Some(_) => {}
            }
        };
        if let Some(id) = event.alias_id() {
            let Some((node, size)) = self.anchors.get(&id) else {
                return Err(Error::new(line, "an alias refers to a value that contains the alias"));
            };
            self.budget.spend(*size, depth, line)?;
            return Ok(Some(Node { line, value: node.value.clone() }));
        }
        let before = self.budget.used();
        self.budget.spend(Size::for_text(event.scalar().map_or("", |(text, _)| text)), depth, line)?;
        let tag = event.tag().map(|tag| standard_tag(tag, line)).transpose()?;
        let value = match &event {
            Event::Scalar { value, style: ScalarStyle::Plain { .. }, .. } if !(self.allow_plain)(value) => {
                return Err(Error::new(line, "put this value in quotes"));
            }
            // The parser reports an omitted value as `~`.
            Event::Scalar { style: ScalarStyle::Plain { implicit: true, .. }, .. } => {
                scalar("", true, tag, role)
            }
            Event::Scalar { value, style, .. } => {
                scalar(value, matches!(style, ScalarStyle::Plain { .. }), tag, role)
            }
            Event::SequenceStart { .. } => self.list(depth + 1)?,
            _ => self.mapping(depth + 1)?,
        };
        let node = Node { line, value };
        if let Some(id) = event.anchor_id() {
            self.anchors.insert(id, (node.clone(), self.budget.since(before)));
        }
        Ok(Some(node))
    }

    fn list(&mut self, depth: usize) -> Result<Value, Error> {
        let mut items = Vec::new();
        while let Some(item) = self.node(depth, Role::Value)? {
            items.push(item);
        }
        Ok(Value::List(items.into()))
    }

    fn mapping(&mut self, depth: usize) -> Result<Value, Error> {
        let mut entries = Vec::new();
        while let Some(key) = self.node(depth, Role::Key)? {
            let Value::Text(text) = key.value else {
                return Err(
                    key.error("a key must be text; put a value that starts with `{` or `[` in quotes")
                );
            };
            let value = self.node(depth, Role::Value)?.unwrap_or(Node { line: key.line, value: Value::Null });
            entries.push((Key { line: key.line, text }, value));
        }
        check_unique(&entries)?;
        merge(&mut entries)?;
        Ok(Value::Map(entries.into()))
    }
}

fn scalar(text: &str, plain: bool, tag: Option<&str>, role: Role) -> Value {
    let null = tag.map_or(plain && matches!(text, "" | "~" | "null" | "Null" | "NULL"), |tag| tag == "null");
    if null && role == Role::Value { Value::Null } else { Value::Text(text.into()) }
}

/// The name of a standard tag. Any other tag asks for processing that would silently not happen.
fn standard_tag(tag: &Tag, line: usize) -> Result<&'static str, Error> {
    let name = tag.suffix_in_namespace("tag:yaml.org,2002:");
    let known = ["str", "int", "float", "bool", "null", "timestamp", "seq", "map", "merge"];
    known.into_iter().find(|known| name.as_deref() == Some(known)).ok_or_else(|| {
        // The tag is not quoted, because it may be a secret that starts with `!`.
        Error::new(line, "this tag is not supported; put text that starts with `!` in quotes")
    })
}

/// Replaces the key `<<` with the entries of its mappings. The first occurrence of a key wins, starting with the
/// mapping's own keys.
fn merge(entries: &mut Vec<(Key, Node)>) -> Result<(), Error> {
    let is_merge = |(key, node): &(Key, Node)| {
        &*key.text == "<<" && matches!(node.value, Value::Map(_) | Value::List(_))
    };
    let Some(position) = entries.iter().position(is_merge) else { return Ok(()) };
    let (_, merged) = entries.remove(position);
    let sources = match &merged.value {
        Value::List(sources) => &sources[..],
        _ => std::slice::from_ref(&merged),
    };
    let mut keys: HashSet<Rc<str>> = entries.iter().map(|(key, _)| key.text.clone()).collect();
    for source in sources {
        let source = source.entries().map_err(|error| error.within("<<"))?;
        for (key, value) in source {
            let is_new = keys.insert(key.text.clone());
            if is_new {
                entries.push((key.clone(), value.clone()));
            }
        }
    }
    Ok(())
}

fn syntax(error: &ScanError) -> Error {
    let line = error.marker().line();
    let column = error.marker().col() + 1;
    match error.kind() {
        ErrorKind::RecursionLimitExceeded => too_deep(line),
        _ => Error::new(line, format!("invalid YAML at column {column}: {}", error.info())),
    }
}
