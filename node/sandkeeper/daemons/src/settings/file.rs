//! The keys of a settings file. Values go through the parsers of the flags, so both accept the same spellings.

use std::collections::BTreeMap;
use std::fmt::{Debug, Display};
use std::path::{Path, PathBuf};

use sandkeeper_cli_base::output::note;
use sandkeeper_cli_base::parse::{self, Entry, ParseError};
use sandkeeper_cli_base::{suggest, text_file};
use toml::Spanned;
use toml::de::{DeTable, DeValue};

/// The one table whose keys are settings: `retain_bytes` in it is `--history-retain-bytes`.
const HISTORY: &str = "history";

type Value<'a> = Spanned<DeValue<'a>>;

/// What a settings file has set.
#[derive(Debug, Default)]
pub(super) struct FileValues {
    /// The file and line of each setting that the file has filled.
    pub(super) places: BTreeMap<&'static str, String>,
    /// The parsed values of those settings, as text that is only compared.
    pub(super) values: BTreeMap<&'static str, String>,
    /// The parsed values of the keys that a flag or variable overrides.
    pub(super) overridden: BTreeMap<&'static str, String>,
}

/// A settings file whose keys are taken one by one. Each method fills a setting that no flag or variable has set.
pub struct SettingsFile<'a> {
    path: &'a Path,
    text: &'a str,
    /// The keys that nothing has taken yet, as written.
    unread: Vec<(String, Value<'a>)>,
    valid_keys: Vec<&'static str>,
    table_keys: Vec<TableKey>,
    found: FileValues,
    /// Keys are taken in the order of the code, but the user is shown the error in the earliest line.
    first_error: Option<KeyError>,
}

/// A key inside a table such as `[labels]`.
struct TableKey {
    table: &'static str,
    key: Spanned<String>,
    has_string_value: bool,
}

/// An invalid key or value.
#[derive(Debug, thiserror::Error)]
#[error("{message}")]
pub(super) struct KeyError {
    /// The position in the file's text.
    offset: usize,
    message: String,
}

impl<'a> SettingsFile<'a> {
    pub(super) fn new(path: &'a Path, text: &'a str, table: DeTable<'a>) -> Self {
        let mut unread = Vec::new();
        for (key, value) in table {
            let span = value.span();
            match value.into_inner() {
                DeValue::Table(inner) if key.get_ref() == HISTORY => {
                    unread.extend(inner.into_iter().map(|(key, value)| (format!("{HISTORY}.{key}"), value)));
                }
                value => unread.push((key.to_string(), Spanned::new(span, value))),
            }
        }
        unread.sort_by_key(|(_, value)| value.span().start);
        Self {
            path,
            text,
            unread,
            valid_keys: Vec::new(),
            table_keys: Vec::new(),
            found: FileValues::default(),
            first_error: None,
        }
    }

    /// A string or a number: `cpu = 2` means the same as `cpu = "2"`.
    pub fn value<T: Debug, E: Display>(
        &mut self,
        setting: &mut Option<T>,
        key: &'static str,
        parse: fn(&str) -> Result<T, E>,
    ) {
        let parse = |text: &str| parse(text).map_err(ParseError::new);
        self.fill(setting, key, |_, value| match value.get_ref() {
            DeValue::String(text) => parse(text),
            DeValue::Integer(number) => match i128::from_str_radix(number.as_str(), number.radix()) {
                Ok(number) => parse(&number.to_string()),
                Err(_) => Err("the number is too large".into()),
            },
            DeValue::Float(number) => parse(&parse::typed::<f64>(number.as_str(), "a number")?.to_string()),
            _ => Err("expected a string or a number".into()),
        });
    }

    /// A string. An unquoted value is taken as typed.
    pub fn text(&mut self, setting: &mut Option<String>, key: &'static str) {
        self.fill(setting, key, Self::as_typed);
    }

    /// A boolean, in any spelling of the flag.
    pub fn boolean(&mut self, setting: &mut Option<bool>, key: &'static str) {
        self.fill(setting, key, |file, value| parse::boolean(&file.as_typed(value)?));
    }

    /// A path, relative to the file's directory. A pipe has none, so its paths are relative to the working directory.
    pub fn path(&mut self, setting: &mut Option<PathBuf>, key: &'static str) {
        self.path_or_word(setting, key, &[]);
    }

    /// Like [`Self::path`], but each of `words` stays as it is.
    pub fn path_or_word(&mut self, setting: &mut Option<PathBuf>, key: &'static str, words: &[&str]) {
        let dir = self.directory();
        self.fill(setting, key, |_, value| {
            let path = value.get_ref().as_str().ok_or("expected a path in quotes")?;
            if words.contains(&path) { Ok(path.into()) } else { parse::not_stdin(dir.join(path)) }
        });
    }

    /// A list of paths, each relative as in [`Self::path`]. They are made absolute.
    pub fn paths(&mut self, setting: &mut Vec<Entry<PathBuf>>, key: &'static str) {
        let Some(value) = self.take(key, key) else { return };
        let dir = self.directory();
        let absolute = |path: String| std::path::absolute(dir.join(path));
        let entries = self.entries(key, &value, parse::any).into_iter();
        match entries.map(|entry| entry.map(absolute).transpose()).collect::<Result<Vec<_>, _>>() {
            Ok(paths) => self.fill_list(setting, key, &value, paths),
            Err(error) => self.fail(value.span().start, key, &error),
        }
    }

    /// The directory to which the file's paths are relative.
    fn directory(&self) -> &'a Path {
        let is_descriptor = |dir: &Path| {
            dir == Path::new("/dev")
                || dir == Path::new("/dev/fd")
                || dir.starts_with("/proc") && dir.ends_with("fd")
        };
        self.path.parent().filter(|dir| !is_descriptor(dir)).unwrap_or(Path::new(""))
    }

    /// A list of strings, or one string with commas.
    pub fn list<T: Debug, E: Display>(
        &mut self,
        setting: &mut Vec<Entry<T>>,
        key: &'static str,
        parse: fn(&str) -> Result<T, E>,
    ) {
        if let Some(value) = self.take(key, key) {
            let entries = self.entries(key, &value, parse);
            self.fill_list(setting, key, &value, entries);
        }
    }

    /// A table, or a list of `KEY=VALUE`. `flag` is the singular name, which is also a valid key.
    pub fn pairs(&mut self, setting: &mut Vec<Entry<(String, String)>>, key: &'static str, flag: &str) {
        let Some(value) = self.take(key, flag) else { return };
        let mut entries = Vec::new();
        match value.get_ref() {
            DeValue::Table(table) => {
                for (name, item) in table {
                    match self.as_typed(item) {
                        Ok(text) => entries.push(Some((name.to_string(), text))),
                        Err(problem) => {
                            let problem = format!("{problem}; put a key that contains dots in quotes");
                            self.fail(item.span().start, &format!("{key}.{name}"), &problem);
                        }
                    }
                    self.table_keys.push(TableKey {
                        table: key,
                        key: Spanned::new(name.span(), name.to_string()),
                        has_string_value: item.get_ref().is_str(),
                    });
                }
            }
            _ => entries = self.entries(key, &value, parse::pair),
        }
        self.fill_list(setting, key, &value, entries);
    }

    /// What the file has set, or else the first error in the file.
    pub(super) fn finish(mut self) -> Result<FileValues, KeyError> {
        if let Some((key, value)) = std::mem::take(&mut self.unread).first() {
            self.fail(value.span().start, key, &format!("unknown key; {}", self.suggestion(key)));
        }
        // In TOML, a setting that is appended to a file becomes part of the last table.
        for TableKey { table, key, has_string_value } in std::mem::take(&mut self.table_keys) {
            let offset = key.span().start;
            if self.valid_keys.contains(&key.get_ref().as_str()) {
                let problem = format!("it is inside [{table}], so it is not the setting `{key}`");
                let advice = "if you meant the setting, move it above the first table";
                // A quoted value may well be a label of that name.
                if has_string_value {
                    note(format!("warning: {}: key `{key}`: {problem}; {advice}", self.place(offset)));
                } else {
                    self.fail(offset, key.get_ref(), &format!("{problem}; {advice}, or quote the value"));
                }
            }
        }
        self.first_error.map_or(Ok(self.found), Err)
    }

    fn suggestion(&self, key: &str) -> String {
        let is_valid = |key: &str| self.valid_keys.contains(&key);
        if key.split_once('.').is_some_and(|(_, inner)| is_valid(inner)) {
            "move it above the first table".to_owned()
        } else if is_valid(&format!("{HISTORY}.{key}")) {
            format!("move it into the table [{HISTORY}]")
        } else {
            suggest::did_you_mean(key, self.valid_keys.iter().copied())
        }
    }

    /// Removes the value of `key` or `alias`. Both may be written with `-`, as flags are.
    fn take(&mut self, key: &'static str, alias: &str) -> Option<Value<'a>> {
        self.valid_keys.push(key);
        let fold = |key: &str| key.replace(['-', '.'], "_");
        let names = [fold(key), fold(alias)];
        let found: Vec<_> =
            self.unread.extract_if(.., |(written, _)| names.contains(&fold(written))).collect();
        if let [(first, _), (second, value), ..] = &found[..] {
            self.fail(value.span().start, second, &format!("the file already sets this as `{first}`"));
        }
        found.into_iter().next().map(|(_, value)| value)
    }

    /// Converts the value of `key`, if the file has it. An overridden value is checked too, so that it cannot fail later.
    fn fill<T: Debug>(
        &mut self,
        setting: &mut Option<T>,
        key: &'static str,
        convert: impl FnOnce(&Self, &Value<'a>) -> Result<T, ParseError>,
    ) {
        let Some(value) = self.take(key, key) else { return };
        match convert(self, &value) {
            Err(problem) => self.fail(value.span().start, key, &problem),
            Ok(converted) => {
                self.record(key, &value, &converted, setting.is_some());
                setting.get_or_insert(converted);
            }
        }
    }

    fn fill_list<T: Debug>(
        &mut self,
        setting: &mut Vec<T>,
        key: &'static str,
        value: &Value,
        entries: Vec<T>,
    ) {
        self.record(key, value, &entries, !setting.is_empty());
        if setting.is_empty() {
            *setting = entries;
        }
    }

    fn record(&mut self, key: &'static str, value: &Value, parsed: &dyn Debug, is_overridden: bool) {
        if is_overridden {
            self.found.overridden.insert(key, format!("{parsed:?}"));
        } else {
            self.found.values.insert(key, format!("{parsed:?}"));
            self.found.places.insert(key, self.place(value.span().start));
        }
    }

    fn entries<T, E: Display>(
        &mut self,
        key: &str,
        value: &Value,
        parse: fn(&str) -> Result<T, E>,
    ) -> Vec<Entry<T>> {
        let items = value.get_ref().as_array().map_or(std::slice::from_ref(value), |items| &items[..]);
        let mut entries = Vec::new();
        for (index, item) in items.iter().enumerate() {
            let text = item.get_ref().as_str().ok_or_else(|| ParseError::new("expected a string"));
            match text.and_then(|text| {
                text.split(',')
                    .map(parse::entry(parse))
                    .collect::<Result<Vec<_>, _>>()
                    .map_err(ParseError::new)
            }) {
                Ok(parsed) => entries.extend(parsed),
                Err(problem) => {
                    let key =
                        if value.get_ref().is_array() { format!("{key}[{index}]") } else { key.to_owned() };
                    self.fail(item.span().start, &key, &problem);
                    break;
                }
            }
        }
        entries
    }

    /// A single value as text. `1.10` stays `1.10`.
    fn as_typed(&self, value: &Value<'a>) -> Result<String, ParseError> {
        match value.get_ref() {
            DeValue::String(text) => Ok(text.to_string()),
            DeValue::Array(_) | DeValue::Table(_) => Err("expected a single value".into()),
            _ => Ok(self.text.get(value.span()).unwrap_or_default().to_owned()),
        }
    }

    /// Records an error, unless an earlier line has one.
    fn fail(&mut self, offset: usize, key: &str, problem: &dyn Display) {
        if self.first_error.as_ref().is_none_or(|earlier| offset < earlier.offset) {
            let message = format!("{}: key `{key}`: {problem}", self.place(offset));
            self.first_error = Some(KeyError { offset, message });
        }
    }

    fn place(&self, offset: usize) -> String {
        format!("{}:{}", text_file::name(self.path), line_number(self.text, offset))
    }
}

/// The number of the line that contains `offset`, from 1.
pub(super) fn line_number(text: &str, offset: usize) -> usize {
    text.bytes().take(offset).filter(|byte| *byte == b'\n').count() + 1
}
