//! Docker's rules for quotes, escapes and variables in the arguments of instructions.

use std::cell::Cell;
use std::iter::Peekable;
use std::str::Chars;

use regex::{NoExpand, RegexBuilder};

use crate::error::{BuildError, Result, bail};

/// How deeply `${...}` may be nested.
const MAX_DEPTH: usize = 16;
/// The longest pattern in `${NAME#PATTERN}` and its relatives.
const MAX_PATTERN_BYTES: usize = 256;
const MAX_EXPANDED_BYTES: usize = 16 << 20;

/// Bounds what the variables of one Dockerfile expand to. Each `ENV A=$A$A` doubles it.
#[derive(Default)]
pub struct Budget(Cell<usize>);

impl Budget {
    pub fn spend(&self, bytes: usize) -> Result<()> {
        self.0.set(self.0.get().saturating_add(bytes));
        if self.0.get() > MAX_EXPANDED_BYTES {
            bail!(
                "the variables expand to more than {} MiB; keep large values in files",
                MAX_EXPANDED_BYTES >> 20
            );
        }
        Ok(())
    }
}

/// Splits at white space outside quotes and `${...}`. The words keep their quotes and escapes.
pub fn split_words(text: &str, escape: char) -> Vec<&str> {
    let mut closing = None;
    let mut escaped = false;
    let mut previous = ' ';
    let is_separator = |c: char| {
        let after_dollar = previous == '$';
        previous = c;
        match closing {
            _ if escaped => {
                escaped = false;
                // An escaped `$` does not begin a variable.
                previous = ' ';
            }
            _ if c == escape && closing != Some('\'') => escaped = true,
            Some(end) => closing = (c != end).then_some(end),
            None if c == '"' || c == '\'' => closing = Some(c),
            None if c == '{' && after_dollar => closing = Some('}'),
            None => return c.is_whitespace(),
        }
        false
    };
    text.split(is_separator).filter(|word| !word.is_empty()).collect()
}

/// Expands words with a fixed set of variables.
pub struct Expander<'a> {
    pub escape: char,
    pub lookup: &'a dyn Fn(&str) -> Option<String>,
    pub budget: &'a Budget,
}

type Input<'a> = Peekable<Chars<'a>>;

/// How a part of a word is read.
#[derive(Clone, Copy, Default)]
struct Mode {
    /// The number of `${` around it.
    depth: usize,
    keeps_quotes: bool,
    keeps_escapes: bool,
}

impl Expander<'_> {
    /// Expands variables, and removes quotes and escapes.
    pub fn word(&self, text: &str) -> Result<String> {
        self.until(&mut text.chars().peekable(), &[], Mode::default())
    }

    /// Expands the body of a heredoc, in which quotes are ordinary characters.
    pub fn heredoc(&self, text: &str) -> Result<String> {
        let mode = Mode { keeps_quotes: true, ..Mode::default() };
        Expander { escape: '\\', ..*self }.until(&mut text.chars().peekable(), &[], mode)
    }

    /// Parses `NAME=VALUE ...`, or the older form `NAME VALUE`.
    pub fn pairs(&self, text: &str) -> Result<Vec<(String, String)>> {
        let words = split_words(text, self.escape);
        if let [name, _, ..] = words[..]
            && !name.contains('=')
        {
            return Ok(vec![(self.word(name)?, self.word(text.trim_start()[name.len()..].trim_start())?)]);
        }
        let pair = |word: &str| match word.split_once('=') {
            Some((name, value)) if !name.is_empty() => Ok((self.word(name)?, self.word(value)?)),
            _ => bail!("expected NAME=VALUE, but found {word:?}; quote a value that contains spaces"),
        };
        words.into_iter().map(pair).collect()
    }

    /// Reads up to the end, or up to one of `stops` outside quotes.
    fn until(&self, input: &mut Input<'_>, stops: &[char], mode: Mode) -> Result<String> {
        let mut out = String::new();
        let mut quote = None;
        while let Some(c) = input.next_if(|c| quote.is_some() || !stops.contains(c)) {
            match (quote, c) {
                (Some(open), _) if open == c => quote = None,
                (None, '"' | '\'') if !mode.keeps_quotes => quote = Some(c),
                (None | Some('"'), '$') => out += &self.variable(input, mode)?,
                (None, _) if c == self.escape => {
                    out.extend(mode.keeps_escapes.then_some(c));
                    out.extend(input.next());
                }
                (Some('"'), _) if c == self.escape => {
                    out.push(input.next_if(|next| ['"', '$', c].contains(next)).unwrap_or(c));
                }
                _ => out.push(c),
            }
        }
        match quote {
            Some(quote) => bail!("the closing quote ({quote}) is missing"),
            None => Ok(out),
        }
    }

    /// Reads what follows a `$`.
    fn variable(&self, input: &mut Input<'_>, mode: Mode) -> Result<String> {
        let braced = input.next_if_eq(&'{').is_some();
        // A shell's positional and special parameters are variables that are never set.
        let name: String = match input.peek().copied() {
            Some('0'..='9') => std::iter::from_fn(|| input.next_if(char::is_ascii_digit)).collect(),
            Some('@' | '*' | '#' | '?' | '-' | '$' | '!') => input.next().into_iter().collect(),
            _ => std::iter::from_fn(|| input.next_if(|c| c.is_alphanumeric() || *c == '_')).collect(),
        };
        let value = (self.lookup)(&name);
        self.budget.spend(value.as_ref().map_or(0, String::len))?;
        match (braced, name.is_empty()) {
            (false, true) => return Ok("$".to_owned()),
            (true, true) => bail!("expected the name of a variable after ${{"),
            _ if !braced || input.next_if_eq(&'}').is_some() => return Ok(value.unwrap_or_default()),
            _ if mode.depth == MAX_DEPTH => bail!("variables are nested more than {MAX_DEPTH} deep"),
            _ => {}
        }
        let colon = input.next_if_eq(&':').is_some();
        let operator = input.next().unwrap_or_default();
        let has_pattern = "#%/".contains(operator);
        let inner = Mode { depth: 1 + mode.depth, keeps_escapes: has_pattern, ..mode };
        let doubled = has_pattern && input.next_if_eq(&operator).is_some();
        let word = self.until(input, if operator == '/' { &['/', '}'] } else { &['}'] }, inner)?;
        input.next_if_eq(&'/');
        let replacement = self.until(input, &['}'], inner)?;
        if input.next().is_none() {
            bail!("the closing brace of ${{{name} is missing");
        }
        match (operator, value.filter(|value| !(colon && value.is_empty()))) {
            ('-' | '?', Some(value)) => Ok(value),
            ('-', None) | ('+', Some(_)) => Ok(word),
            ('+', None) => Ok(String::new()),
            ('?', None) if word.is_empty() => bail!("{name} must be set"),
            ('?', None) => bail!("{name} must be set: {word}"),
            ('#' | '%' | '/', value) if !colon => {
                self.edit(&value.unwrap_or_default(), operator, doubled, &word, &replacement)
            }
            _ => bail!("the modifier of ${{{name}...}} is not supported; use :-, :+, :?, #, % or /"),
        }
    }

    /// Removes a prefix (`#`) or a suffix (`%`), or replaces matches (`/`).
    fn edit(&self, value: &str, operator: char, doubled: bool, pattern: &str, with: &str) -> Result<String> {
        if pattern.len() > MAX_PATTERN_BYTES {
            bail!("a variable's pattern is longer than {MAX_PATTERN_BYTES} bytes");
        }
        self.budget.spend((value.len() + 1).saturating_mul(pattern.len() + with.len()))?;
        let any = if operator == '#' && !doubled { ".*?" } else { ".*" };
        let mut input = pattern.chars();
        let mut pattern = String::new();
        while let Some(c) = input.next() {
            match c {
                '*' => pattern += any,
                '?' => pattern += ".",
                '\\' => pattern += &regex::escape(&input.next().unwrap_or(c).to_string()),
                _ => pattern += &regex::escape(&c.to_string()),
            }
        }
        let pattern = match operator {
            '#' => format!("^{pattern}(.*)$"),
            '%' if doubled => format!("^(.*?){pattern}$"),
            '%' => format!("^(.*){pattern}$"),
            _ => pattern,
        };
        let regex = RegexBuilder::new(&pattern).dot_matches_new_line(true).build();
        let regex = regex.map_err(|error| BuildError::new(format!("invalid pattern: {error}")))?;
        Ok(match operator {
            '/' => regex.replacen(value, usize::from(!doubled), NoExpand(with)).into_owned(),
            _ => regex.replace(value, "$1").into_owned(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with_expander(test: impl FnOnce(&Expander<'_>)) {
        let lookup = |name: &str| match name {
            "V" => Some("1.22.3".to_owned()),
            "EMPTY" => Some(String::new()),
            _ => None,
        };
        test(&Expander { escape: '\\', lookup: &lookup, budget: &Budget::default() });
    }

    #[test]
    fn words_are_expanded() {
        for (text, expected) in [
            ("$V-${V}x$UNSET $", "1.22.3-1.22.3x $"),
            (r#"'$V' "$V" \$V "\$V\n\"" a\ b"#, r#"$V 1.22.3 $V $V\n" a b"#),
            ("${EMPTY:-a}|${EMPTY-a}|${UNSET-${V:+/b}}|${EMPTY:+c}|${EMPTY+d}", "a||/b||d"),
            ("${V#*.} ${V##*.} ${V%.*} ${V%%.*} ${V#x}", "22.3 3 1.22 1 1.22.3"),
            ("${V/./_} ${V//./} ${V/2?}", "1_22.3 1223 1..3"),
        ] {
            with_expander(|expander| assert_eq!(expander.word(text).unwrap(), expected));
        }
    }

    #[test]
    fn malformed_words_are_rejected() {
        for text in ["'a", "\"a", "${V", "${}", "${V:1:2}", "${EMPTY:?}", &"${A:-".repeat(100_000)] {
            with_expander(|expander| assert!(expander.word(text).is_err(), "{text:.20}"));
        }
    }

    #[test]
    fn heredocs_keep_quotes() {
        with_expander(|expander| {
            assert_eq!(expander.heredoc(r"it's $V \$V \n").unwrap(), r"it's 1.22.3 $V n")
        });
    }

    #[test]
    fn fuzz_dockerfile_words() {
        let samples =
            [r#"A='$V' B="\$V ${V}"\ b"#, "A ${EMPTY:-${V:+/b}} ${V?x}", "A=${V##*.}${V%.?} B=${V//./_}"];
        test_fuzz::fuzz_text!("Dockerfile words", samples, |text: &str| {
            let mut is_valid = false;
            with_expander(|expander| {
                let escaped = text.replace('\\', r"\\").replace('$', r"\$");
                assert_eq!(expander.heredoc(&escaped).unwrap(), text);
                let quoted = format!("A=\"{}\"", escaped.replace('"', "\\\""));
                assert_eq!(expander.pairs(&quoted).unwrap(), [("A".to_owned(), text.to_owned())]);
                is_valid = expander.pairs(text).is_ok() & expander.heredoc(text).is_ok();
            });
            is_valid
        });
    }
}
