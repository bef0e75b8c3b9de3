//! A mapping in a YAML file of a package. Its keys are taken one by one, so that the rest can be named.

use anyhow::{Result, anyhow, ensure};

use crate::document::{self, Node, Value};
use crate::output::warning;

#[derive(Default)]
pub struct Settings {
    file: String,
    entries: Vec<(String, Node)>,
}

impl Settings {
    pub fn parse(file: &str, text: &str) -> Result<Self> {
        let empty = Self { file: file.to_owned(), entries: Vec::new() };
        let mut documents = document::parse(text).map_err(|error| anyhow!("{file}: {error}"))?;
        documents.retain(|node| !matches!(node.value, Value::Null));
        ensure!(documents.len() <= 1, "{file} has several documents; remove the `---` between them");
        empty.of(documents.pop(), "")
    }

    fn of(&self, node: Option<Node>, key: &str) -> Result<Self> {
        let mut settings = Self { file: self.file.clone(), entries: Vec::new() };
        if let Some(node) = node {
            let entries = node.entries().map_err(|error| self.error(key, error))?.iter();
            let given = entries.filter(|(_, node)| !matches!(node.value, Value::Null));
            settings.entries = given.map(|(key, node)| (key.text.to_string(), node.clone())).collect();
        }
        Ok(settings)
    }

    fn error(&self, key: &str, error: document::Error) -> anyhow::Error {
        anyhow!("{}: {}", self.file, error.within(key))
    }

    fn take(&mut self, key: &str) -> Option<Node> {
        Some(self.entries.remove(self.entries.iter().position(|(own, _)| own == key)?).1)
    }

    pub fn keys(&self) -> Vec<String> {
        self.entries.iter().map(|(key, _)| key.clone()).collect()
    }

    pub fn is_mapping(&self, key: &str) -> bool {
        self.entries
            .iter()
            .find(|(own, _)| own == key)
            .is_some_and(|(_, node)| matches!(node.value, Value::Map(_)))
    }

    /// A missing mapping is empty.
    pub fn mapping(&mut self, key: &str) -> Result<Self> {
        let node = self.take(key);
        self.of(node, key)
    }

    pub fn value<T>(
        &mut self,
        key: &str,
        parse: impl FnOnce(&str) -> Result<T, String>,
    ) -> Result<Option<T>> {
        self.take(key).map(|node| node.parse(parse)).transpose().map_err(|error| self.error(key, error))
    }

    pub fn text(&mut self, key: &str) -> Result<Option<String>> {
        self.value(key, |text| Ok(text.to_owned()))
    }

    /// The items of a list, or the words of a text.
    pub fn list<T>(
        &mut self,
        key: &str,
        parse: impl Fn(&str) -> Result<T, String>,
    ) -> Result<Option<Vec<T>>> {
        let items = self.take(key).map(|node| match &node.value {
            Value::List(items) => items.iter().map(|item| item.parse(&parse)).collect(),
            _ => node.parse(|text| text.split_whitespace().map(&parse).collect()),
        });
        items.transpose().map_err(|error| self.error(key, error))
    }

    pub fn words(&mut self, key: &str) -> Result<Option<Vec<String>>> {
        self.list(key, |word| Ok(word.to_owned()))
    }

    /// Warns of the remaining keys. `descriptive` has those on which judging does not depend, separated by spaces.
    pub fn finish(self, descriptive: &str) {
        for (key, node) in self.entries {
            if descriptive.split_whitespace().all(|known| known != key) {
                warning(&format!(
                    "{}: line {}: {key} is not supported, and has no effect",
                    self.file, node.line
                ));
            }
        }
    }
}

pub fn number(text: &str) -> Result<f64, String> {
    let number = text.parse().ok().filter(|number: &f64| number.is_finite() && *number >= 0.0);
    number.ok_or_else(|| format!("expected a number of at least 0, found `{text}`"))
}
