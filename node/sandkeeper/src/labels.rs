//! Labels and selectors on the command line.
//!
//! Label values are arbitrary text, and release 0.1.0 read each flag as one literal `KEY=VALUE`. That reading still
//! applies to a text that does not look like a list or a selector.

use std::collections::BTreeMap;

use sandkeeper_control::selector::{Selector, Term, Test};

use crate::error::CliError;
use crate::parse;

type Pair = (String, String);

const QUOTES: &str = "put a value that contains special characters in double quotes, as in 'a=\"1,b=2\"'";

/// Reads the flags that set labels. Each is `KEY=VALUE`, or several of those separated by commas.
pub fn to_set(flag: &str, texts: &[String]) -> Result<BTreeMap<String, String>, CliError> {
    collect(flag, texts, pairs)
}

/// Reads the flags of a selector that supports only equality.
pub fn to_require(flag: &str, texts: &[String]) -> Result<BTreeMap<String, String>, CliError> {
    collect(flag, texts, |text| {
        let unsupported = || Err(format!("only KEY=VALUE and KEY==VALUE are supported here; {QUOTES}"));
        let Ok(selector) = text.parse::<Selector>() else {
            return if has_operator(text) { unsupported() } else { pairs(text) };
        };
        match (equalities(&selector), &selector.0[..]) {
            (Some(pairs), _) => Ok(pairs),
            // `zones=a,b` is one label.
            (None, [Term { test: Test::Equals(_), .. }, rest @ ..])
                if rest.iter().all(|term| term.test == Test::Exists) =>
            {
                pairs(text)
            }
            (None, _) => unsupported(),
        }
    })
}

/// Collects labels, and rejects a key that has two different values.
pub fn unique(flag: &str, pairs: Vec<Pair>) -> Result<BTreeMap<String, String>, CliError> {
    let mut labels = BTreeMap::new();
    for (key, value) in pairs {
        if let Some(other) = labels.insert(key.clone(), value.clone()).filter(|other| *other != value) {
            let text = format!("{flag} gives `{key}` two values, `{other}` and `{value}`; keep one of them");
            return Err(CliError::Usage(text));
        }
    }
    Ok(labels)
}

fn collect(
    flag: &str,
    texts: &[String],
    read: impl Fn(&str) -> Result<Vec<Pair>, String>,
) -> Result<BTreeMap<String, String>, CliError> {
    let mut all = Vec::new();
    for text in texts {
        all.extend(read(text).map_err(|why| CliError::Usage(format!("invalid {flag} `{text}`: {why}")))?);
    }
    unique(flag, all)
}

fn pairs(text: &str) -> Result<Vec<Pair>, String> {
    if let Some(pairs) = text.parse().ok().filter(|_| text.contains(',')).as_ref().and_then(equalities) {
        return Ok(pairs);
    }
    let (key, value) = parse::pair(text)?;
    let mut parts = value.split(',');
    // In `options=a=1,b=2`, the whole list is the value.
    let is_nested = parts.next().is_some_and(|first| first.contains('='));
    let starts_label =
        |part: &str| part.split_once('=').is_some_and(|(key, _)| is_plain(key.trim().trim_end_matches('!')));
    if !is_nested && parts.any(starts_label) {
        return Err(format!("it may be one label or several; give each label its own flag, or {QUOTES}"));
    }
    Ok(vec![(key, value)])
}

/// Whether a text is a conventional label key.
fn is_plain(key: &str) -> bool {
    !key.is_empty() && key.chars().all(|character| character.is_alphanumeric() || "-_./".contains(character))
}

/// Whether a text that is not a valid selector has an operator other than `=` in or after its key.
fn has_operator(text: &str) -> bool {
    text.split('=').next().is_some_and(|key| key.contains([',', '!', '<', '>', '(']))
}

fn equalities(selector: &Selector) -> Option<Vec<Pair>> {
    let pair = |term: &Term| match &term.test {
        Test::Equals(value) => Some((term.key.clone(), value.clone())),
        _ => None,
    };
    selector.0.iter().map(pair).collect()
}

/// The two ways to read the flags that select sandboxes.
#[derive(Debug)]
pub struct Readings {
    /// The flags as selectors, or why they are invalid.
    pub selector: Result<Selector, CliError>,
    /// Each flag as one literal `KEY=VALUE`, if that is possible and differs from `selector`.
    pub literal: Option<Selector>,
}

impl Readings {
    /// Reads flags that must all match.
    pub fn of(texts: &[String]) -> Self {
        let literal =
            |text: &str| parse::pair(text).map(|(key, value)| Term { key, test: Test::Equals(value) });
        let terms = |text: &String| match (text.parse::<Selector>(), literal(text)) {
            (Ok(selector), _) => Ok(selector.0),
            // `note=hello world!` can only be one label.
            (Err(_), Ok(term)) if !text.contains(',') && !has_operator(text) => Ok(vec![term]),
            (Err(why), _) => Err(CliError::Usage(format!("invalid selector `{text}`: {why}; {QUOTES}"))),
        };
        let selector =
            texts.iter().map(terms).collect::<Result<Vec<_>, _>>().map(|terms| Selector(terms.concat()));
        let literal = texts.iter().map(|text| literal(text)).collect::<Result<_, _>>().ok().map(Selector);
        Self { literal: literal.filter(|literal| selector.as_ref().ok() != Some(literal)), selector }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    type Read = fn(&str, &[String]) -> Result<BTreeMap<String, String>, CliError>;

    fn shown(read: Read, texts: &[&str]) -> Option<String> {
        let labels = read("-l", &texts.iter().map(ToString::to_string).collect::<Vec<_>>()).ok()?;
        Some(labels.iter().map(|(key, value)| format!("[{key}|{value}]")).collect::<Vec<_>>().concat())
    }

    #[test]
    fn commas_separate_labels_only_where_each_part_is_one() {
        for read in [to_set as Read, to_require] {
            for (text, labels) in [
                ("a=1,b=2", "[a|1][b|2]"),
                ("a=1,a=1", "[a|1]"),
                ("a=", "[a|]"),
                ("zones=a,b", "[zones|a,b]"),
                ("note=hello, world!", "[note|hello, world!]"),
                ("options=a=1,b=2", "[options|a=1,b=2]"),
                (r#"json={"a":1,"b":2}"#, r#"[json|{"a":1,"b":2}]"#),
                (r#"a="1,b=2""#, "[a|1,b=2]"),
            ] {
                assert_eq!(shown(read, &[text]).as_deref(), Some(labels), "{text}");
            }
            for texts in [&["a=1", "a=2"][..], &["a=1,a=2"], &["a=1,b=2,c"], &["a=1,b!=2"], &["a"], &[""]] {
                assert_eq!(shown(read, texts), None, "{texts:?}");
            }
        }
    }

    #[test]
    fn an_agent_selector_supports_only_equality() {
        assert_eq!(shown(to_require, &["a==1", "b == 2"]).unwrap(), "[a|1][b|2]");
        for text in ["a!=1", "a in (1,2)", "!a", "a=1,!b", "a=1,b notin (2)", "a>=1"] {
            assert_eq!(shown(to_require, &[text]), None, "{text}");
        }
    }

    #[test]
    fn a_flag_has_a_literal_reading_only_where_that_differs() {
        for (text, selector, literal) in [
            ("a=1", Some("a=1"), None),
            ("!a", Some("!a"), None),
            ("a=hi there!", Some(r#"a="hi there!""#), None),
            ("a=1,b", Some("a=1,b"), Some(r#"a="1,b""#)),
            ("a=1,", None, Some(r#"a="1,""#)),
            ("a>=1", None, Some(r#""a>"=1"#)),
            ("a in (1", None, None),
        ] {
            let readings = Readings::of(&[text.to_owned()]);
            let found = [readings.selector.ok(), readings.literal].map(|one| one.map(|one| one.to_string()));
            assert_eq!(found.each_ref().map(Option::as_deref), [selector, literal], "{text}");
        }
    }
}
