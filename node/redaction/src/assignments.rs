//! Finds the values in assignments such as `NAME=VALUE`, by their names and their places.

use std::ops::Range;

use crate::formats::after_each;

/// The assignment after one of these flags sets a variable, whatever its name.
const VARIABLE_FLAGS: [&str; 4] = ["-e", "--env", "--secret-env", "--build-arg"];
/// All assignments that follow one of these commands set variables.
const VARIABLE_COMMANDS: [&str; 2] = ["env", "export"];
/// A name that has one of these marks a secret.
const SENSITIVE_PARTS: [&str; 4] = ["password", "passwd", "passphrase", "secret"];
/// A name that ends with one of these marks a secret.
const SENSITIVE_ENDS: [&str; 8] =
    ["token", "_key", "apikey", "_pass", "_pwd", "_auth", "credential", "credentials"];
const QUOTES: [char; 2] = ['"', '\''];
const BLANKS: [char; 2] = [' ', '\t'];

pub(crate) fn is_sensitive(name: &str) -> bool {
    let lower = name.to_ascii_lowercase().replace('-', "_");
    // In source code, a plain `key` is rarely a secret.
    name == "KEY"
        || SENSITIVE_PARTS.iter().any(|part| lower.contains(part))
        || SENSITIVE_ENDS.iter().any(|end| lower.ends_with(end))
}

/// Whether `name` is an environment variable, by its capitals or by the text before it.
fn is_variable(before: &str, name: &str) -> bool {
    let flag = before.trim_end_matches([' ', '=', '"', '\'']);
    let is_after = |word: &&str| flag.strip_suffix(*word).is_some_and(|rest| !rest.ends_with(is_in_name));
    let has_capitals = name.starts_with(|c: char| c.is_ascii_uppercase() || c == '_')
        && !name.contains(|c: char| c.is_ascii_lowercase() || c == '-');
    has_capitals || (!name.is_empty() && VARIABLE_FLAGS.iter().any(is_after))
}

/// Whether the word after this one is a secret.
fn is_secret_flag(word: &str) -> bool {
    let names_source = ["-file", "-stdin", "-env", "-id", "-name"].iter().any(|end| word.ends_with(end));
    word.starts_with("--") && word.chars().all(is_in_name) && is_sensitive(word) && !names_source
}

fn is_in_name(c: char) -> bool {
    c.is_ascii_alphanumeric() || c == '_' || c == '-'
}

/// Splits the name off the end of a text.
fn split_name(text: &str) -> (&str, &str) {
    text.split_at(text.trim_end_matches(is_in_name).len())
}

/// Finds the values of sensitive names, and in a script those of all environment variables.
pub(crate) fn find(text: &str, is_script: bool) -> Vec<Range<usize>> {
    let finder = if is_script { in_script } else { in_output };
    let mut found = after_each(text, "=", finder);
    found.extend(after_each(text, "=", spaced_value));
    found.extend(after_each(text, ":", quoted_value));
    found.extend(after_each(text, ": ", field_value));
    found.extend(after_each(text, "uthorization: ", |_, after| Some(0..field_length(after))));
    if is_script {
        found.extend(after_each(text, " ", flag_value));
        found.extend(command_variables(text));
    }
    found
}

/// Finds the value in `password = VALUE`, as in `~/.aws/credentials` and other INI files.
fn spaced_value(before: &str, after: &str) -> Option<Range<usize>> {
    let (prefix, name) = split_name(before.trim_end_matches(BLANKS));
    let value = after.trim_start_matches(BLANKS);
    let is_operator = after.starts_with(['=', '>', '~']);
    // A quoted value is left to `quoted_value`, which keeps the quotes.
    if !before.ends_with(BLANKS) || !is_sensitive(name) || is_operator || value.starts_with(QUOTES) {
        return None;
    }
    let indentation = prefix.trim_end_matches(BLANKS);
    let begins_line = indentation.is_empty() || indentation.ends_with('\n');
    let start = after.len() - value.len();
    Some(start..start + if begins_line { line_length(value) } else { field_length(value) })
}

/// Finds the value in `X-Api-Key: VALUE` and `password: VALUE`, at the start of a line or of a quoted text.
fn field_value(before: &str, after: &str) -> Option<Range<usize>> {
    let (prefix, name) = split_name(before);
    let prefix = prefix.trim_end_matches([' ', '<', '>']);
    let is_first = prefix.is_empty() || prefix.ends_with(['\n', '"', '\'']);
    (is_first && is_sensitive(name)).then(|| 0..field_length(after))
}

fn field_length(text: &str) -> usize {
    text.find(['\n', '"', '\'']).unwrap_or(text.len())
}

/// Finds the value in `--password VALUE`.
fn flag_value(before: &str, after: &str) -> Option<Range<usize>> {
    let (_, flag) = split_name(before);
    (is_secret_flag(flag) && !after.starts_with('-')).then(|| 0..word_length("", after))
}

/// Finds the values in `export a=VALUE b=VALUE` and `env -i a=VALUE b=VALUE`.
fn command_variables(text: &str) -> Vec<Range<usize>> {
    let mut found = Vec::new();
    for command in VARIABLE_COMMANDS {
        let mut end = 0;
        for (at, _) in text.match_indices(command) {
            if at < end || text[..at].ends_with(is_in_name) {
                continue;
            }
            end = at + command.len();
            while text[end..].starts_with(' ') {
                let word = text[end..].trim_start_matches(' ');
                let after_name = word.trim_start_matches(is_in_name);
                end = text.len() - after_name.len();
                if let Some(value) = after_name.strip_prefix('=') {
                    let start = end + 1;
                    end = start + word_length("", value);
                    found.extend((!is_computed(value)).then_some(start..end));
                } else if !word.starts_with('-') {
                    end = text.len() - word.len();
                    break;
                }
            }
        }
    }
    found
}

/// For each argument, where its value begins if it is a secret or an assignment of one.
pub(crate) fn values_in_arguments(words: &[String]) -> impl Iterator<Item = Option<usize>> {
    let mut previous = "";
    let mut sets_variables = false;
    words.iter().map(move |word| {
        let start = value_in_argument(previous, word, sets_variables);
        let program = word.rsplit('/').next().unwrap_or(word);
        let goes_on = sets_variables && (word.starts_with('-') || word.contains('='));
        sets_variables = goes_on || VARIABLE_COMMANDS.contains(&program);
        previous = word;
        start
    })
}

fn value_in_argument(previous: &str, word: &str, sets_variables: bool) -> Option<usize> {
    if is_secret_flag(previous) && !word.starts_with('-') {
        return Some(0);
    }
    // As in `sh -c` and `bash -lc`.
    if previous.starts_with('-') && !previous.starts_with("--") && previous.ends_with('c') {
        return None;
    }
    let (flag, assignment) = match word.split_once('=')? {
        (flag, rest) if VARIABLE_FLAGS.contains(&flag) => (flag, rest),
        _ => (previous, word),
    };
    let (name, value) = assignment.split_once('=')?;
    let is_hidden =
        name.chars().all(is_in_name) && (sets_variables || is_sensitive(name) || is_variable(flag, name));
    (is_hidden && !value.is_empty()).then_some(word.len() - value.len())
}

fn in_script(before: &str, after: &str) -> Option<Range<usize>> {
    let (prefix, name) = split_name(before);
    if !is_variable(prefix, name) {
        return in_output(before, after);
    }
    (!is_computed(after) && !after.starts_with('=')).then(|| 0..word_length(prefix, after))
}

/// A command's output is not on the command line.
fn is_computed(value: &str) -> bool {
    value.trim_start_matches('"').starts_with("$(")
}

fn in_output(before: &str, after: &str) -> Option<Range<usize>> {
    let (prefix, name) = split_name(before);
    if after.starts_with('=') {
        return None;
    }
    if !is_sensitive(name) {
        return quoted_value(before, after);
    }
    let word = word_length(prefix, after);
    // `env` and Git's credential helpers print values without quotes.
    let begins_line = prefix.is_empty() || prefix.ends_with('\n');
    Some(0..if begins_line { word.max(line_length(after)) } else { word })
}

/// Finds the string in `"password": "VALUE"` and in `environ["API_KEY"] = "VALUE"`.
fn quoted_value(before: &str, after: &str) -> Option<Range<usize>> {
    let (_, name) = split_name(before.trim_end_matches([' ', '"', '\'', ']']));
    let quoted = after.trim_start_matches(' ');
    let quote = quoted.chars().next().filter(|quote| QUOTES.contains(quote) && is_sensitive(name))?;
    let start = after.len() - quoted.len() + 1;
    let value = &after[start..];
    Some(start..start + closing_quote(value, quote).unwrap_or_else(|| line_length(value)))
}

/// The length of the shell's word with which `value` begins. `prefix` may end with a quote that is still open.
fn word_length(prefix: &str, value: &str) -> usize {
    let open = prefix.chars().next_back().filter(|c| QUOTES.contains(c));
    if let Some(end) = open.and_then(|quote| closing_quote(value, quote)) {
        // Nested quoting goes on after the quote.
        let rest = word_length("", &value[end + 1..]);
        return if rest == 0 { end } else { end + 1 + rest };
    }
    let mut end = 0;
    while let Some(c) = value[end..].chars().next() {
        let rest = &value[end + c.len_utf8()..];
        end += match c {
            '"' | '\'' => match closing_quote(rest, c) {
                Some(length) => length + 2,
                None if end == 0 => return line_length(value),
                None => break,
            },
            '\\' => 1 + rest.chars().next().map_or(0, char::len_utf8),
            _ if c.is_whitespace() || ";&|<>)".contains(c) => break,
            _ => c.len_utf8(),
        };
    }
    end
}

/// Skips escaped quotes, unless there are no others.
fn closing_quote(text: &str, quote: char) -> Option<usize> {
    let mut last = None;
    for (at, _) in text.match_indices(quote) {
        last = Some(at);
        if quote == '\'' || !text[..at].ends_with('\\') {
            break;
        }
    }
    last
}

fn line_length(text: &str) -> usize {
    text.find('\n').unwrap_or(text.len())
}
