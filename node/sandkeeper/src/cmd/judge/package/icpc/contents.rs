//! Reads the programs and settings of a package, and replaces `{{NAME}}` in them by the package's constants.

use std::collections::BTreeMap;

use anyhow::Result;
use regex::bytes::{Captures, Regex};

use super::settings::Settings;
use crate::cmd::judge::source::Source;
use crate::cmd::judge::tree::Tree;

/// This bounds the growth of a file.
const MAX_CONSTANT_BYTES: usize = 256;

pub struct Contents<'a> {
    pub tree: &'a Tree,
    constants: BTreeMap<Vec<u8>, String>,
    reference: Regex,
}

impl<'a> Contents<'a> {
    pub fn new(tree: &'a Tree, mut declared: Settings) -> Result<Self> {
        let short = |text: &str| {
            let text = (text.len() <= MAX_CONSTANT_BYTES).then(|| text.to_owned());
            text.ok_or_else(|| format!("it exceeds the limit of {MAX_CONSTANT_BYTES} bytes"))
        };
        let mut constants = BTreeMap::new();
        for name in declared.keys() {
            if declared.is_mapping(&name) {
                let mut variants = declared.mapping(&name)?;
                for variant in variants.keys() {
                    constants.extend(
                        variants
                            .value(&variant, short)?
                            .map(|text| (format!("{name}.{variant}").into(), text)),
                    );
                }
            } else {
                constants
                    .extend(declared.value(&name, short)?.map(|text| (format!("{name}.value").into(), text)));
            }
        }
        Ok(Self { tree, constants, reference: Regex::new(r"(?-u)\{\{([\w.]+)\}\}")? })
    }

    fn replace(&self, text: &[u8]) -> Vec<u8> {
        let value = |found: &Captures<'_>| {
            let value = self
                .constants
                .get(&found[1])
                .or_else(|| self.constants.get(&[&found[1], b".value"].concat()));
            value.map_or(&found[0], String::as_bytes).to_vec()
        };
        if self.constants.is_empty() {
            text.to_vec()
        } else {
            self.reference.replace_all(text, value).into_owned()
        }
    }

    pub fn settings(&self, name: &str) -> Result<Settings> {
        Settings::parse(name, &String::from_utf8_lossy(&self.replace(self.tree.text(name)?.as_bytes())))
    }

    pub fn program(&self, name: &str) -> Result<Source> {
        let mut source = Source::read_in(self.tree, name)?;
        for file in &mut source.files {
            let content = self.replace(&file.content);
            self.tree.charge(name, content.len().saturating_sub(file.content.len()) as u64)?;
            let first_line =
                String::from_utf8_lossy(content.split(|byte| *byte == b'\n').next().unwrap_or_default());
            if first_line.starts_with("#!") && first_line.contains("python2") {
                source.language = Some("python2".to_owned());
            }
            file.content = content.into();
        }
        Ok(source)
    }
}

/// Translates the format's code of a language.
pub fn language(code: &str) -> String {
    if code == "python3" { "python" } else { code }.to_owned()
}
