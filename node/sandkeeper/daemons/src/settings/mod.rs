//! The settings of `server`, `agent` and `gateway`. clap reads flags and variables, and the settings file fills in the rest.

mod file;

use std::ffi::OsStr;
use std::fmt::Display;
use std::path::Path;

use anyhow::anyhow;
use clap::{Args, Command, FromArgMatches};
use sandkeeper_cli_base::context::Globals;
use sandkeeper_cli_base::error::CliError;
use sandkeeper_cli_base::output::note;
use sandkeeper_cli_base::text_file::{self, TooLarge};
use sandkeeper_transport::address::{Address, AddressError};
use toml::de::DeTable;

use self::file::FileValues;
pub use self::file::SettingsFile;

/// The largest settings file. The parser can need 600 times as much memory.
pub const MAX_BYTES: u64 = 256 << 10;
/// The limit of the TOML parser on nested values and on the parts of a dotted key.
const MAX_DEPTH: usize = 80;
/// A syntax error quotes at most this many characters of its line.
const QUOTED_CHARS: usize = 100;

/// Reads a TOML settings file, and lets `fill` take its keys. A key that `fill` does not take is an error.
///
/// # Errors
/// If the file is unreadable or invalid, or a usage error if it exceeds a limit.
pub fn read(path: Option<&Path>, fill: impl FnOnce(&mut SettingsFile)) -> Result<Origins, CliError> {
    let Some(path) = path else { return Ok(Origins::default()) };
    let text = text_file::read(path, MAX_BYTES).map_err(|error| {
        if error.is::<TooLarge>() {
            return CliError::Usage(format!("the settings file {error}"));
        }
        let error = format!("{error:#}");
        anyhow!("cannot read the settings file {}", error.trim_start_matches("cannot read ")).into()
    })?;
    let table = DeTable::parse(&text).map_err(|error| syntax_error(path, &text, &error))?;
    let mut file = SettingsFile::new(path, &text, table.into_inner());
    fill(&mut file);
    Ok(Origins(file.finish().map_err(anyhow::Error::new)?))
}

fn syntax_error(path: &Path, text: &str, error: &toml::de::Error) -> CliError {
    let name = text_file::name(path);
    let problem = error.message();
    if problem.contains("recurs") {
        return CliError::Usage(format!(
            "the settings file {name} exceeds the depth limit of {MAX_DEPTH} levels"
        ));
    }
    let Some(span) = error.span() else { return anyhow!("{name}: invalid TOML: {problem}").into() };
    let number = file::line_number(text, span.start);
    let line: String = text.lines().nth(number - 1).unwrap_or_default().chars().take(QUOTED_CHARS).collect();
    // The parser's message does not help with these, and the first two are invisible in an editor.
    let problem = if line.contains('\r') {
        "the line ends with CR alone; save the file with LF or CRLF line endings"
    } else if line.contains('\u{a0}') {
        "the line contains a no-break space; replace it with a normal space"
    } else if line.starts_with("```") {
        "this is a Markdown code fence; remove it"
    } else {
        problem
    };
    anyhow!("{name}: invalid TOML in line {number}: {problem}\n  {line}").into()
}

/// The settings that came from the settings file, each with its line.
#[derive(Debug, Default)]
pub struct Origins(FileValues);

impl Origins {
    /// A usage error about the setting `key`, which says where it was set.
    pub fn error(&self, key: &str, problem: impl Display) -> CliError {
        CliError::Usage(format!("{}: {problem}", self.place(key)))
    }

    /// Prints a warning about the setting `key`. Logging has not started yet.
    pub fn warn(&self, key: &str, problem: impl Display) {
        note(format!("warning: {}: {problem}", self.place(key)));
    }

    /// Checks an address of `join` or `servers`. These have always read `::1:7600` as `[::1]:7600`.
    pub(crate) fn dialable(&self, key: &str, text: &str) -> Result<String, AddressError> {
        match Address::without_brackets(text) {
            Some(address) => {
                self.warn(key, format!("reading `{text}` as {address}; put an IPv6 address in brackets"));
                Ok(address.to_string())
            }
            None => text.parse::<Address>().map(|_| text.to_owned()),
        }
    }

    /// The keys that the file has added, removed or changed since `earlier`. A key may occur twice.
    pub fn changes(&self, earlier: &Self) -> Vec<&'static str> {
        let now = &self.0.values;
        let earlier = &earlier.0.values;
        now.keys().chain(earlier.keys()).copied().filter(|key| now.get(key) != earlier.get(key)).collect()
    }

    /// The keys that the file has added or changed since `earlier`, but that a flag or variable overrides.
    pub(crate) fn overridden_changes(&self, earlier: &Self) -> Vec<&'static str> {
        let now = &self.0.overridden;
        let earlier = &earlier.0.overridden;
        now.keys().copied().filter(|key| now.get(key) != earlier.get(key)).collect()
    }

    /// Names the line or the flag that has set `key`.
    fn place(&self, key: &str) -> String {
        match self.0.places.get(key) {
            Some(place) => format!("{place}: key `{key}`"),
            None => format!("--{} or SANDKEEPER_{}", key.replace('_', "-"), key.to_uppercase()),
        }
    }
}

/// Fails if a setting without a default is unset.
pub fn required<T>(value: Option<T>, name: &str) -> Result<T, CliError> {
    value.ok_or_else(|| {
        let flag = name.replace('_', "-");
        let env = name.to_uppercase();
        CliError::Usage(format!(
            "`{name}` is not set; set --{flag}, SANDKEEPER_{env}, or `{name}` in the settings file"
        ))
    })
}

/// Spells a path for a settings file, in which a relative one would start at the file's directory.
pub(crate) fn path_value(path: &Path) -> String {
    std::path::absolute(path).as_deref().unwrap_or(path).display().to_string()
}

/// The parsed command line of a service.
pub struct Arguments<T> {
    pub args: T,
    pub globals: Globals,
}

/// The arguments of a service that has only `--config`. It does not have this process's environment.
pub fn arguments<T: Args>(file: &Path) -> anyhow::Result<Arguments<T>> {
    let without_variables = |command: Command| command.mut_args(|arg| arg.env(None));
    let service = without_variables(T::augment_args(Command::new("service")));
    let root = without_variables(Globals::augment_args(Command::new("sandkeeper"))).subcommand(service);
    let line = ["sandkeeper", "service", "--config"].map(OsStr::new).into_iter().chain([file.as_os_str()]);
    let matches = root.try_get_matches_from(line)?;
    let own = matches.subcommand_matches("service").unwrap_or(&matches);
    Ok(Arguments { args: T::from_arg_matches(own)?, globals: Globals::from_arg_matches(&matches)? })
}
