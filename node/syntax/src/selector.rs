//! Label selectors in the syntax of Kubernetes, such as `team=a,tier in (web,db),!canary`.
//!
//! Labels here are arbitrary text. A key or value that contains whitespace or one of `,=!()<>"` is written in double
//! quotes, in which a backslash escapes the next character.

use std::collections::BTreeSet;
use std::fmt;
use std::str::FromStr;

use sandkeeper_vocabulary::limits::MAX_LABELS;

/// The most bytes of a selector. It fits [`MAX_LABELS`] terms of the longest keys and values.
pub const MAX_SELECTOR_BYTES: usize = 64 * 1024;

/// Matches the labels that meet all of its terms.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Selector(pub Vec<Term>);

/// A condition on one label.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Term {
    /// The label's key.
    pub key: String,
    /// What the label's value must be.
    pub test: Test,
}

/// The operator of a [`Term`], with its operands.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Test {
    /// `key=value` or `key==value`.
    Equals(String),
    /// `key in (a,b)`.
    In(BTreeSet<String>),
    /// `key notin (a,b)` or `key!=a`. It also matches if the label is absent.
    NotIn(BTreeSet<String>),
    /// `key`.
    Exists,
    /// `!key`.
    Absent,
}

/// Why a text is not a selector.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct SelectorError(String);

impl Selector {
    /// Whether the labels match. `label` returns the value of a key.
    pub fn matches<'a>(&self, label: impl Fn(&str) -> Option<&'a str>) -> bool {
        self.0.iter().all(|Term { key, test }| {
            let value = label(key);
            match test {
                Test::Equals(wanted) => value == Some(wanted.as_str()),
                Test::In(values) => value.is_some_and(|value| values.contains(value)),
                Test::NotIn(values) => !value.is_some_and(|value| values.contains(value)),
                Test::Exists => value.is_some(),
                Test::Absent => value.is_none(),
            }
        })
    }
}

impl FromStr for Selector {
    type Err = SelectorError;

    fn from_str(text: &str) -> Result<Self, SelectorError> {
        if text.len() > MAX_SELECTOR_BYTES {
            return Err(SelectorError(format!("must have at most {MAX_SELECTOR_BYTES} bytes")));
        }
        let mut parser = Parser { rest: text };
        let mut terms = vec![parser.term()?];
        while parser.eat(",") {
            terms.push(parser.term()?);
        }
        if !parser.rest.is_empty() {
            return Err(parser.expected("a comma, or one of the operators =, ==, !=, in and notin"));
        }
        if terms.len() > MAX_LABELS {
            return Err(SelectorError(format!("must have at most {MAX_LABELS} terms")));
        }
        Ok(Self(terms))
    }
}

fn needs_quotes(character: char) -> bool {
    character.is_whitespace() || ",=!()<>\"".contains(character)
}

struct Parser<'a> {
    rest: &'a str,
}

impl Parser<'_> {
    fn term(&mut self) -> Result<Term, SelectorError> {
        let absent = self.eat("!");
        let key = self.word()?;
        if key.is_empty() {
            return Err(self.expected("a label key"));
        }
        let test = if absent {
            Test::Absent
        } else if self.eat("==") || self.eat("=") {
            Test::Equals(self.word()?)
        } else if self.eat("!=") {
            Test::NotIn([self.word()?].into())
        } else if self.eat("in") {
            Test::In(self.values()?)
        } else if self.eat("notin") {
            Test::NotIn(self.values()?)
        } else {
            Test::Exists
        };
        Ok(Term { key, test })
    }

    fn values(&mut self) -> Result<BTreeSet<String>, SelectorError> {
        if !self.eat("(") {
            return Err(self.expected("values in parentheses"));
        }
        let mut values = BTreeSet::from([self.word()?]);
        while self.eat(",") {
            values.insert(self.word()?);
        }
        if self.eat(")") { Ok(values) } else { Err(self.expected("a comma or `)`")) }
    }

    /// Reads a key or a value, which may be empty.
    fn word(&mut self) -> Result<String, SelectorError> {
        if !self.eat("\"") {
            let (word, rest) = self.rest.split_at(self.rest.find(needs_quotes).unwrap_or(self.rest.len()));
            self.rest = rest;
            return Ok(word.to_owned());
        }
        let mut word = String::new();
        let mut characters = self.rest.chars();
        loop {
            match characters.next() {
                Some('"') => break,
                Some('\\') => word.extend(characters.next()),
                Some(character) => word.push(character),
                None => return Err(SelectorError("a closing quote is missing".to_owned())),
            }
        }
        self.rest = characters.as_str();
        Ok(word)
    }

    /// Skips whitespace, and then `token` if it comes next.
    fn eat(&mut self, token: &str) -> bool {
        self.rest = self.rest.trim_start();
        let Some(rest) = self.rest.strip_prefix(token) else { return false };
        self.rest = rest;
        true
    }

    fn expected(&self, what: &str) -> SelectorError {
        let found: String = self.rest.chars().take(20).collect();
        let place = if found.is_empty() { "at the end".to_owned() } else { format!("before `{found}`") };
        SelectorError(format!("expected {what} {place}"))
    }
}

fn quoted(word: &str) -> String {
    if word.contains(needs_quotes) {
        format!("\"{}\"", word.replace('\\', "\\\\").replace('"', "\\\""))
    } else {
        word.to_owned()
    }
}

impl fmt::Display for Term {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let key = quoted(&self.key);
        let list = |values: &BTreeSet<String>| {
            values.iter().map(|value| quoted(value)).collect::<Vec<_>>().join(",")
        };
        match &self.test {
            Test::Equals(value) => write!(f, "{key}={}", quoted(value)),
            Test::In(values) => write!(f, "{key} in ({})", list(values)),
            Test::NotIn(values) => write!(f, "{key} notin ({})", list(values)),
            Test::Exists => write!(f, "{key}"),
            Test::Absent => write!(f, "!{key}"),
        }
    }
}

impl fmt::Display for Selector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0.iter().map(Term::to_string).collect::<Vec<_>>().join(","))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    #[test]
    fn every_operator_matches_as_in_kubernetes() {
        let labels =
            BTreeMap::from([("team", "a"), ("tier", "web"), ("empty", ""), ("note", "hi, \"you\"!")]);
        let matches = |text: &str| text.parse::<Selector>().unwrap().matches(|key| labels.get(key).copied());
        for text in [
            "team=a,tier=web",
            " team == a , tier ",
            "team!=b",
            "zone!=b",
            "team in (a, b)",
            "team notin (b,c),zone notin (a)",
            "!zone",
            "empty=,team",
            r#"note="hi, \"you\"!""#,
        ] {
            assert!(matches(text), "{text}");
        }
        for text in ["team=a,team=b", "team!=a", "zone", "!team", "zone in (a)", "team notin (a)", "zone="] {
            assert!(!matches(text), "{text}");
        }
    }

    #[test]
    fn malformed_and_oversized_selectors_are_rejected() {
        let many = vec!["a"; MAX_LABELS + 1].join(",");
        let long = "a".repeat(MAX_SELECTOR_BYTES + 1);
        for text in [
            "", "a=1,", ",a", "=1", "!a=1", "a in b", "a in (b", "a>1", "a b", "a=\"b", "a=b=c", &many, &long,
        ] {
            assert!(text.parse::<Selector>().is_err(), "{text}");
        }
    }

    proptest! {
        #[test]
        fn any_label_can_be_selected(key in "[ -~é]{1,8}", value in "[ -~é]{0,8}") {
            let values = BTreeSet::from([key.clone(), value.clone()]);
            let tests = [Test::Equals(value), Test::In(values.clone()), Test::NotIn(values), Test::Exists, Test::Absent];
            let selector = Selector(tests.map(|test| Term { key: key.clone(), test }).into());
            prop_assert_eq!(selector.to_string().parse(), Ok(selector));
        }
    }

    #[test]
    fn fuzz_selectors() {
        let samples = [r#"app=web,tier in (a, "b c"),!gpu"#, r#"zone!=eu,"a\"b" notin (x),team==ops"#];
        test_fuzz::fuzz!("label selectors", samples.map(Vec::from), |bytes: &[u8]| {
            let Ok(selector) = String::from_utf8_lossy(bytes).parse::<Selector>() else { return false };
            assert_eq!(selector.to_string().parse(), Ok(selector));
            true
        });
    }
}
