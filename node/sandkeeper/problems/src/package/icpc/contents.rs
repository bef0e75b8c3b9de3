//! Reads the programs and settings of a package, and replaces `{{NAME}}` in them by the package's constants.

use std::collections::BTreeMap;

use anyhow::{Result, ensure};
use regex::bytes::Regex;
use sandkeeper_cli_base::human;
use sandkeeper_cli_base::parse::ParseError;

use super::settings::Settings;
use crate::source::{PYTHON, Source};
use crate::tree::{MAX_SETTINGS_BYTES, Tree, extension};

/// The limit of a constant's name, and of its value.
const MAX_CONSTANT_BYTES: usize = 256;
/// What a variant or a reference counts towards the limit of all settings, besides its text.
const REFERENCE_BYTES: usize = 32;
/// Linux reads no more of a script's first line.
const SHEBANG_BYTES: usize = 256;

pub struct Contents<'a> {
    pub tree: &'a Tree,
    constants: BTreeMap<Vec<u8>, String>,
    reference: Regex,
}

impl<'a> Contents<'a> {
    pub fn new(tree: &'a Tree, mut declared: Settings) -> Result<Self> {
        let short = |text: &str| {
            let text = (text.len() <= MAX_CONSTANT_BYTES).then(|| text.to_owned());
            text.ok_or_else(|| {
                ParseError::from(format!("it exceeds the limit of {MAX_CONSTANT_BYTES} bytes"))
            })
        };
        let mut constants = BTreeMap::new();
        for name in declared.keys() {
            ensure!(
                name.len() <= MAX_CONSTANT_BYTES,
                "{}: the name of the constant {name:.60} exceeds the limit of {MAX_CONSTANT_BYTES} bytes",
                declared.file
            );
            if declared.is_mapping(&name) {
                let mut variants = declared.mapping(&name)?;
                for variant in variants.keys() {
                    tree.charge_settings(&variants.file, REFERENCE_BYTES + name.len())?;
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
        Ok(Self { tree, constants, reference: Regex::new(r"(?-u)\{\{[\w.]+\}\}")? })
    }

    /// Returns `None` if the file refers to no constant.
    fn replace(&self, file: &str, text: &[u8]) -> Result<Option<Vec<u8>>> {
        if self.constants.is_empty() {
            return Ok(None);
        }
        let mut replaced = Vec::new();
        let mut copied = 0;
        for found in self.reference.find_iter(text) {
            let name = &text[found.start() + 2..found.end() - 2];
            let value = self.constants.get(name).or_else(|| self.constants.get(&[name, b".value"].concat()));
            self.tree.charge_settings(file, REFERENCE_BYTES + value.map_or(0, String::len))?;
            replaced.extend_from_slice(&text[copied..found.start()]);
            replaced.extend_from_slice(value.map_or(found.as_bytes(), String::as_bytes));
            copied = found.end();
        }
        Ok((copied > 0).then(|| [&replaced, &text[copied..]].concat()))
    }

    pub fn settings(&self, name: &str) -> Result<Settings> {
        let mut text = self.tree.text(name)?;
        if let Some(replaced) = self.replace(name, text.as_bytes())? {
            ensure!(
                replaced.len() as u64 <= MAX_SETTINGS_BYTES,
                "{name} exceeds the limit of {}, with constants expanded",
                human::bytes(MAX_SETTINGS_BYTES)
            );
            text = String::from_utf8(replaced)?;
        }
        Settings::parse(self.tree, name, &text)
    }

    pub fn program(&self, name: &str) -> Result<Source> {
        let mut source = Source::read_in(self.tree, name)?;
        for file in &mut source.files {
            if let Some(content) = self.replace(name, &file.content)? {
                file.content = content.into();
            }
            let start = String::from_utf8_lossy(&file.content[..file.content.len().min(SHEBANG_BYTES)]);
            let shebang = start.lines().next().filter(|line| line.starts_with("#!"));
            if extension(&file.path) == "py2" || shebang.is_some_and(|line| line.contains("python2")) {
                source.language = Some("python2".to_owned());
            }
        }
        Ok(source)
    }
}

/// Translates the format's code of a language.
pub fn language(code: &str) -> String {
    if code == "python3" { PYTHON } else { code }.to_owned()
}
