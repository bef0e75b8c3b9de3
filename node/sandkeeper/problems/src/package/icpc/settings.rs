//! A mapping in a YAML file of a package. Its keys are taken one by one, so that the rest can be named.

use std::collections::HashMap;
use std::rc::Rc;

use anyhow::{Result, anyhow, ensure};
use sandkeeper_cli_base::document::{self, Node, Value};
use sandkeeper_cli_base::parse::ParseError;

use crate::package::warnings::warning;
use crate::tree::Tree;

/// The limits of a list of words, which each test or directory may inherit.
const MAX_WORDS: usize = 255;
const MAX_WORDS_BYTES: usize = 8 << 10;
/// What each key and value counts towards the limit of all settings, besides its text.
const VALUE_BYTES: usize = 8;

pub struct Settings {
    pub file: String,
    /// All keys, in the file's order.
    order: Vec<Rc<str>>,
    /// The values that are not taken yet.
    values: HashMap<Rc<str>, Node>,
}

impl Settings {
    pub fn parse(tree: &Tree, file: &str, text: &str) -> Result<Self> {
        let mut allowance = tree.settings_left();
        let parsed = document::parse_within(text, &mut allowance);
        let mut documents = parsed.map_err(|error| anyhow!("{file}: {error}"))?;
        let reparsed = tree.settings_left() - allowance;
        tree.charge_settings(file, reparsed + documents.iter().map(expanded_size).sum::<usize>())?;
        documents.retain(|node| !matches!(node.value, Value::Null));
        ensure!(documents.len() <= 1, "{file} has several documents; remove the `---` between them");
        Self::from_node(file, documents.pop(), "")
    }

    fn from_node(file: &str, node: Option<Node>, key: &str) -> Result<Self> {
        let mut settings = Self { file: file.to_owned(), order: Vec::new(), values: HashMap::new() };
        if let Some(node) = node {
            let entries = node.entries().map_err(|error| settings.error(key, error))?.iter();
            for (key, node) in entries.filter(|(_, node)| !matches!(node.value, Value::Null)) {
                settings.order.push(Rc::clone(&key.text));
                settings.values.insert(Rc::clone(&key.text), node.clone());
            }
        }
        Ok(settings)
    }

    fn error(&self, key: &str, error: document::Error) -> anyhow::Error {
        anyhow!("{}: {}", self.file, error.within(key))
    }

    pub fn keys(&self) -> Vec<Rc<str>> {
        self.order.iter().filter(|key| self.has(key)).cloned().collect()
    }

    pub fn has(&self, key: &str) -> bool {
        self.values.contains_key(key)
    }

    pub fn is_mapping(&self, key: &str) -> bool {
        self.values.get(key).is_some_and(|node| matches!(node.value, Value::Map(_)))
    }

    /// A missing mapping is empty.
    pub fn mapping(&mut self, key: &str) -> Result<Self> {
        Self::from_node(&self.file, self.values.remove(key), key)
    }

    pub fn value<T>(
        &mut self,
        key: &str,
        parse: impl FnOnce(&str) -> Result<T, ParseError>,
    ) -> Result<Option<T>> {
        let value = self.values.remove(key).map(|node| node.parse(parse));
        value.transpose().map_err(|error| self.error(key, error))
    }

    /// A name, which many solutions may get.
    pub fn text(&mut self, key: &str) -> Result<Option<String>> {
        self.value(key, |text| {
            let short = (text.len() <= MAX_WORDS_BYTES).then(|| text.to_owned());
            short.ok_or_else(|| format!("it exceeds the limit of {MAX_WORDS_BYTES} bytes").into())
        })
    }

    /// The items of a list, or the words of a text.
    pub fn list<T>(
        &mut self,
        key: &str,
        parse: impl Fn(&str) -> Result<T, ParseError>,
    ) -> Result<Option<Vec<T>>> {
        let Some(node) = self.values.remove(key) else { return Ok(None) };
        let count = match &node.value {
            Value::List(items) => items.len(),
            Value::Text(text) => text.split_whitespace().count(),
            _ => 0,
        };
        ensure!(
            count <= MAX_WORDS && expanded_size(&node) <= MAX_WORDS_BYTES,
            "{}: line {}: {key} exceeds the limit of {MAX_WORDS} words and {MAX_WORDS_BYTES} bytes",
            self.file,
            node.line
        );
        let items = match &node.value {
            Value::List(items) => items.iter().map(|item| item.parse(&parse)).collect(),
            _ => node.parse(|text| text.split_whitespace().map(&parse).collect()),
        };
        items.map(Some).map_err(|error| self.error(key, error))
    }

    pub fn words(&mut self, key: &str) -> Result<Option<Vec<String>>> {
        self.list(key, |word| Ok(word.to_owned()))
    }

    /// Warns of the remaining keys. `descriptive` has those on which judging does not depend, separated by spaces.
    pub fn finish(self, descriptive: &str) {
        let descriptive: Vec<_> = descriptive.split_whitespace().collect();
        for key in self.keys().iter().filter(|key| !descriptive.contains(&&***key)) {
            let line = self.values[key].line;
            warning(&format!("{}: line {line}: {key:.200} is not supported, and has no effect", self.file));
        }
    }
}

/// The size of a node with its aliases expanded, which the parser has bounded.
fn expanded_size(node: &Node) -> usize {
    let content = match &node.value {
        Value::Null => 0,
        Value::Text(text) | Value::Literal(text) => text.len(),
        Value::List(items) => items.iter().map(expanded_size).sum(),
        Value::Map(entries) => {
            entries.iter().map(|(key, node)| VALUE_BYTES + key.text.len() + expanded_size(node)).sum()
        }
    };
    VALUE_BYTES + content
}

pub fn number(text: &str) -> Result<f64, ParseError> {
    let number = text.parse().ok().filter(|number: &f64| number.is_finite() && *number >= 0.0);
    number.ok_or_else(|| format!("expected a number of at least 0, found `{text:.60}`").into())
}

/// Parses one of the words in `known`.
pub fn one_of(known: &'static str) -> impl Fn(&str) -> Result<String, ParseError> {
    move |word| {
        let found = known.split(' ').find(|own| *own == word).map(str::to_owned);
        found.ok_or_else(|| {
            format!("`{word:.60}` is not supported; use one of {}", known.replace(' ', ", ")).into()
        })
    }
}
