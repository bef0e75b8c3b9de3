//! The flags for secret environment variables. No error repeats an argument or a line, because it may be a value.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::{env, fmt};

use clap::Args;
use sandkeeper_async::try_blocking;
use sandkeeper_cli_base::error::CliError;
use sandkeeper_cli_base::output::note;
use sandkeeper_cli_base::{parse, text_file};

/// The largest file in bytes: many times the limit for a sandbox's secrets.
const MAX_FILE: u64 = 1024 * 1024;

/// How many line numbers a warning lists.
const MAX_LISTED_LINES: usize = 10;

/// The secrets of one sandbox.
#[derive(Args, Default)]
#[group(id = "secrets", multiple = true)]
pub struct SecretArgs {
    /// Secret environment variable, which is stored encrypted and never shown. KEY alone takes the value from your
    /// environment, which keeps it out of the shell history and the process list; repeatable
    #[arg(long = "secret-env", value_name = "KEY[=VALUE]")]
    secret_envs: Vec<String>,
    /// File with one secret KEY=VALUE per line, without quotes; - reads standard input. --secret-env overrides it;
    /// repeatable
    #[arg(long = "secret-env-file", value_name = "FILE")]
    secret_env_files: Vec<PathBuf>,
}

impl fmt::Debug for SecretArgs {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SecretArgs").finish_non_exhaustive()
    }
}

impl SecretArgs {
    /// Reads the variables from the files, the flags and the environment.
    pub async fn read(self) -> Result<BTreeMap<String, String>, CliError> {
        let mut secrets = BTreeMap::new();
        for path in self.secret_env_files {
            let name = text_file::name(&path);
            let text =
                try_blocking(move || text_file::read(&path, MAX_FILE)).await.map_err(anyhow::Error::from)?;
            let text = text.map_err(|error| CliError::Usage(format!("{error:#}")))?;
            for warning in warnings(&text) {
                note(format!("warning: {name}: {warning}"));
            }
            secrets
                .extend(parse_file(&text).map_err(|problem| CliError::Usage(format!("{name}: {problem}")))?);
        }
        for (text, number) in self.secret_envs.iter().zip(1..) {
            let pair = parse_flag(text, |name| env::var(name).ok()).ok_or_else(|| {
                CliError::Usage(format!(
                    "--secret-env number {number} is neither KEY=VALUE nor the name of an exported variable"
                ))
            })?;
            secrets.extend([pair]);
        }
        Ok(secrets)
    }
}

fn parse_flag(text: &str, lookup: impl Fn(&str) -> Option<String>) -> Option<(String, String)> {
    if text.contains('=') { parse::pair(text).ok() } else { Some((text.to_owned(), lookup(text)?)) }
}

/// The lines of a file without their indentation, and their numbers. A line ends with LF or CR LF.
fn lines(text: &str) -> impl Iterator<Item = (&str, usize)> {
    text.split('\n').map(|line| line.strip_suffix('\r').unwrap_or(line).trim_start()).zip(1..)
}

/// Reports what a shell or a dotenv library would read differently. A name is not shown either, because a stray line
/// of a value can look like one.
fn warnings(text: &str) -> Vec<String> {
    fn value(line: &str) -> &str {
        line.split_once('=').filter(|_| !line.starts_with('#')).map_or("", |(_, value)| value)
    }
    let warning = |applies: fn(&str) -> bool, problem: &str| {
        let numbers: Vec<_> =
            lines(text).filter(|(line, _)| applies(line)).map(|(_, number)| number).collect();
        let listed: Vec<_> = numbers.iter().take(MAX_LISTED_LINES).map(usize::to_string).collect();
        let place = match numbers.len() {
            0 => return None,
            1 => format!("line {}", listed[0]),
            2..=MAX_LISTED_LINES => format!("lines {}", listed.join(", ")),
            count => format!("lines {} and {} more", listed.join(", "), count - MAX_LISTED_LINES),
        };
        Some(format!("{place}: {problem}"))
    };
    let found = [
        warning(
            |line| line.contains('\r'),
            "a carriage return (CR) alone does not end a line; save the file with LF or CR LF line ends",
        ),
        warning(
            |line| value(line).trim_start().starts_with(['"', '\'', '`', '\u{201c}', '\u{201e}', '\u{2018}']),
            "the quotes are part of the value; remove them unless the secret has them",
        ),
        warning(
            |line| value(line).split('#').rev().skip(1).any(|before| before.ends_with(char::is_whitespace)),
            "`#` and the text after it are part of the value; put a comment on its own line",
        ),
        warning(
            |line| value(line) != value(line).trim(),
            "the spaces around the value are part of it; remove them unless the secret has them",
        ),
    ];
    found.into_iter().flatten().collect()
}

/// Parses the format of `docker run --env-file`: a value is the rest of its line, and `#` starts a comment line.
fn parse_file(text: &str) -> Result<Vec<(String, String)>, String> {
    // Names are shown, so a stray line of a value must not be mistaken for one.
    let is_name = |name: &str| name.chars().all(|c| c.is_ascii_alphanumeric() || "_.-".contains(c));
    let lines = lines(text);
    let pairs = lines.filter(|(line, _)| !line.is_empty() && !line.starts_with('#')).map(|(line, number)| {
        parse::pair(line).ok().filter(|(name, _)| is_name(name)).ok_or_else(|| {
            format!(
                "line {number} is not KEY=VALUE with a key of letters, digits, `_`, `.` and `-`; for a value with \
                 several lines, export it and pass --secret-env KEY"
            )
        })
    });
    let pairs: Vec<_> = pairs.collect::<Result<_, _>>()?;
    if pairs.is_empty() {
        // The command that should have filled a pipe has probably failed.
        return Err("there is no KEY=VALUE line".to_owned());
    }
    Ok(pairs)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pair(name: &str, value: &str) -> (String, String) {
        (name.to_owned(), value.to_owned())
    }

    #[test]
    fn a_flag_has_a_value_or_names_a_variable() {
        let flag = |text| parse_flag(text, |name| (name == "SET").then(|| "two\nlines".to_owned()));
        assert_eq!(flag("SET=a=b"), Some(pair("SET", "a=b")));
        assert_eq!(flag("SET="), Some(pair("SET", "")));
        assert_eq!(flag("SET"), Some(pair("SET", "two\nlines")));
        assert_eq!((flag("UNSET"), flag("=value")), (None, None));
    }

    #[test]
    fn a_file_keeps_its_values_as_they_are() {
        let pairs = parse_file("# keys\r\n\r\n  A=\"x\" # y \r\nb.c=\n").unwrap();
        assert_eq!(pairs, [pair("A", "\"x\" # y "), pair("b.c", "")]);
    }

    #[test]
    fn likely_mistakes_get_a_warning_without_the_value() {
        for (text, start) in [
            ("A=1\nB=\"hunter2\"\nC='hunter2'\n", "lines 2, 3: the quotes"),
            ("A=hunter2 # old\n", "line 1: `#`"),
            ("A=hunter2\rB=hunter2\r", "line 1: a carriage return"),
            ("# keys\rA=hunter2\nB=1\n", "line 1: a carriage return"),
            ("A=hunter2 \r\n", "line 1: the spaces"),
            ("A='hunter2'\n".repeat(12).as_str(), "lines 1, 2, 3, 4, 5, 6, 7, 8, 9, 10 and 2 more: "),
        ] {
            let found = warnings(text);
            assert!(
                found.len() == 1 && found[0].starts_with(start) && !found[0].contains("hunter2"),
                "{found:?}"
            );
        }
        let plain = "# a = 'b' # c \r\nA=it's#1\r\nB=#\r\nC={\"a\": 1}\r";
        assert!(warnings(plain).is_empty());
        assert_eq!(parse_file(plain).unwrap()[2], pair("C", "{\"a\": 1}"));
    }

    #[test]
    fn an_error_names_the_line_without_quoting_it() {
        for text in ["A=1\nhunter2", "A=1\n=hunter2", "A=1\nexport B=hunter2", "A=1\nhunter2+/=="] {
            let error = parse_file(text).unwrap_err();
            assert!(error.starts_with("line 2 ") && !error.contains("hunter2"), "{error}");
        }
        assert!(parse_file("# nothing\n").is_err());
    }
}
