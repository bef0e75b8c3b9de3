//! One language and its commands.

use serde::Deserialize;

/// The word of `compile` that stands for the caller's options.
const OPTIONS: &str = "{options}";
/// The start of a placeholder in `run`.
const MEMORY: &str = "{memory";

/// How the programs of a language are compiled and run.
#[derive(Clone, Debug, Deserialize, PartialEq, Eq)]
#[serde(deny_unknown_fields, expecting = "a table for each language, such as [ruby]")]
#[non_exhaustive]
pub struct Language {
    /// The name of its table, such as `cpp`.
    #[serde(skip)]
    pub name: String,
    /// The name that people read, such as `C++ (GCC)`.
    #[serde(default)]
    pub description: String,
    /// The ids that select it in Judge0's API. The usual one comes first.
    #[serde(default)]
    pub judge0_ids: Vec<u32>,
    /// The extensions of its source files, without a dot.
    #[serde(default)]
    pub extensions: Vec<String>,
    /// Where the commands expect the source, in the working directory.
    pub source_file: String,
    /// The compiler takes all sources of a program, and not only its main file.
    #[serde(default)]
    pub compiles_all: bool,
    compile: Option<Vec<String>>,
    check: Option<Vec<String>>,
    run: Vec<String>,
}

/// Why a table is not a valid language.
#[derive(Debug, thiserror::Error)]
pub(super) enum LanguageError {
    #[error("source_file must be a relative path, such as main.rb")]
    SourceFile,
    #[error("run and compile must begin with a program")]
    NoProgram,
    #[error("check must begin with a program, and excludes compile")]
    Check,
    #[error("invalid placeholder in {0:?}; compile takes only {OPTIONS}, as a whole word")]
    CompilePlaceholder(String),
    #[error(
        "invalid placeholder in {0:?}; run takes {{memory_bytes}}, {{memory_kib}} and {{memory_mib}}, with \
         an optional factor and deduction as in {{memory_mib*0.5-32}}"
    )]
    RunPlaceholder(String),
}

impl Language {
    /// This language for a program with these sources in place of `source_file`. The main file comes first.
    pub fn with_sources(&self, sources: &[String]) -> Self {
        let replace = |words: &Vec<String>, takes_all: bool| {
            let files = if takes_all { sources } else { &sources[..sources.len().min(1)] };
            let parts = words
                .iter()
                .map(|word| if *word == self.source_file { files } else { std::slice::from_ref(word) });
            parts.flatten().cloned().collect()
        };
        Self {
            compile: self.compile.as_ref().map(|words| replace(words, self.compiles_all)),
            check: self.check.as_ref().map(|words| replace(words, true)),
            run: replace(&self.run, false),
            ..self.clone()
        }
    }

    /// The command that checks the syntax of a solution in an interpreted language.
    pub fn check_command(&self) -> Option<Vec<String>> {
        self.check.clone()
    }

    /// The compiler's command with the caller's `options`, or `None` for an interpreted language.
    pub fn compile_command(&self, options: &[String]) -> Option<Vec<String>> {
        let words = self.compile.as_ref()?;
        Some(match words.iter().position(|word| word == OPTIONS) {
            Some(at) => [&words[..at], options, &words[at + 1..]].concat(),
            None => [words, options].concat(),
        })
    }

    /// The command that runs the program with `arguments`, under a memory limit of `memory_bytes`.
    pub fn run_command(&self, memory_bytes: u64, arguments: &[String]) -> Vec<String> {
        let words = self.run.iter().map(|word| expand(word, memory_bytes).unwrap_or_else(|| word.clone()));
        words.chain(arguments.iter().cloned()).collect()
    }

    /// Completes and validates a parsed table.
    pub(super) fn validate(mut self, name: &str) -> Result<Self, LanguageError> {
        name.clone_into(&mut self.name);
        if self.description.is_empty() {
            name.clone_into(&mut self.description);
        }
        for extension in &mut self.extensions {
            *extension = extension.trim_start_matches('.').to_owned();
        }
        if self.source_file.split('/').any(|part| ["", ".", ".."].contains(&part)) {
            return Err(LanguageError::SourceFile);
        }
        if self.compile.iter().chain([&self.run]).any(|words| words.first().is_none_or(String::is_empty)) {
            return Err(LanguageError::NoProgram);
        }
        if self.check.as_ref().is_some_and(|words| words.is_empty() || self.compile.is_some()) {
            return Err(LanguageError::Check);
        }
        let is_misplaced =
            |word: &&String| word.contains(MEMORY) || (word.contains(OPTIONS) && *word != OPTIONS);
        if let Some(word) = self.compile.iter().flatten().find(is_misplaced) {
            return Err(LanguageError::CompilePlaceholder(word.clone()));
        }
        if let Some(word) = self.run.iter().find(|word| word.contains(OPTIONS) || expand(word, 0).is_none()) {
            return Err(LanguageError::RunPlaceholder(word.clone()));
        }
        Ok(self)
    }
}

/// Replaces each placeholder such as `{memory_mib*0.5-32}` by a whole number. Returns `None` if one is invalid.
fn expand(word: &str, memory_bytes: u64) -> Option<String> {
    let mut parts = word.split(MEMORY);
    let mut text = parts.next()?.to_owned();
    for part in parts {
        let (placeholder, rest) = part.split_once('}')?;
        let positive =
            |word: &str| word.trim().parse().ok().filter(|number: &f64| number.is_finite() && *number > 0.0);
        // A factor may have a negative exponent.
        let (product, less) = match placeholder.rsplit_once('-') {
            Some((product, less)) if !product.ends_with(['e', 'E']) => (product, positive(less)?),
            _ => (placeholder, 0.0),
        };
        let (unit, factor) = product.split_once('*').unwrap_or((product, "1"));
        let unit = match unit.trim() {
            "_bytes" => 1.0,
            "_kib" => 1024.0,
            "_mib" => 1024.0 * 1024.0,
            _ => return None,
        };
        let product: f64 = memory_bytes as f64 / unit * positive(factor)?;
        // A deduction takes at most half, so that a small limit stays positive.
        text.push_str(&(product - less).max(product / 2.0).ceil().to_string());
        text.push_str(rest);
    }
    Some(text)
}
