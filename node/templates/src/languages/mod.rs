//! The programming languages of `sandkeeper judge` and of Judge0's API.

mod language;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Read as _;
use std::path::Path;

pub use language::Language;

/// The size limit of a languages file.
const MAX_FILE_BYTES: u64 = 1 << 20;

/// A set of languages. No two have the same name, extension or id.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Languages(BTreeMap<String, Language>);

impl Default for Languages {
    fn default() -> Self {
        Self::builtin()
    }
}

impl Languages {
    /// The languages of the template `judge`.
    #[expect(clippy::missing_panics_doc, reason = "the table is a constant")]
    pub fn builtin() -> Self {
        Self::parse(include_str!("builtin.toml")).expect("a test parses the built-in languages")
    }

    /// The built-in languages and those of a TOML file, whose names, extensions and ids take precedence. This blocks.
    pub fn with_file(path: &Path) -> Result<Self, String> {
        let added = read(path).and_then(|text| Self::parse(&text));
        let added =
            added.map_err(|error| format!("cannot read the languages in {}: {error}", path.display()))?;
        let mut all = Self::builtin();
        for old in all.0.values_mut() {
            old.extensions.retain(|extension| added.iter().all(|new| !new.extensions.contains(extension)));
            old.judge0_ids.retain(|id| added.iter().all(|new| !new.judge0_ids.contains(id)));
        }
        all.0.extend(added.0);
        Ok(all)
    }

    /// The languages in the order of their names.
    pub fn iter(&self) -> impl Iterator<Item = &Language> {
        self.0.values()
    }

    /// The language with this name.
    pub fn get(&self, name: &str) -> Option<&Language> {
        self.0.get(name)
    }

    /// The language of files with this extension, or else with its lowercase form.
    pub fn by_extension(&self, extension: &str) -> Option<&Language> {
        let forms = [extension.to_owned(), extension.to_lowercase()];
        forms.iter().find_map(|form| self.iter().find(|language| language.extensions.contains(form)))
    }

    fn parse(text: &str) -> Result<Self, String> {
        let tables: BTreeMap<String, Language> = toml::from_str(text).map_err(|error| error.to_string())?;
        let mut languages = BTreeMap::new();
        let mut owners = BTreeMap::new();
        for (name, table) in tables {
            let language = table.validate(&name).map_err(|error| format!("[{name}]: {error}"))?;
            let ids = language.judge0_ids.iter().map(|id| format!("id {id}"));
            for key in ids.chain(language.extensions.iter().map(|extension| format!("extension {extension}")))
            {
                if let Some(other) = owners.insert(key.clone(), name.clone()) {
                    return Err(format!("[{name}]: [{other}] already has the {key}; remove one of them"));
                }
            }
            languages.insert(name, language);
        }
        Ok(Self(languages))
    }
}

fn read(path: &Path) -> Result<String, String> {
    let mut bytes = Vec::new();
    let size = File::open(path).and_then(|file| file.take(MAX_FILE_BYTES + 1).read_to_end(&mut bytes));
    if size.map_err(|error| error.to_string())? as u64 > MAX_FILE_BYTES {
        return Err(format!("the file exceeds the limit of {} MiB", MAX_FILE_BYTES >> 20));
    }
    let text = String::from_utf8(bytes).ok().filter(|text| !text.contains('\0'));
    let text = text.ok_or("the text is not valid UTF-8; save the file as UTF-8")?;
    // A script in a multi-line string would keep its carriage returns.
    Ok(text.trim_start_matches('\u{feff}').replace("\r\n", "\n"))
}
