//! Labels and selectors on the command line.
//!
//! Label values are arbitrary text, and release 0.1.0 read each flag as one literal `KEY=VALUE`. That reading still
//! applies to a text that does not look like a list or a selector.

use std::collections::BTreeMap;

use sandkeeper_cli_base::error::CliError;
use sandkeeper_cli_base::output::note;
use sandkeeper_cli_base::parse;
use sandkeeper_syntax::selector::{Selector, Term, Test};

type Pair = (String, String);

const QUOTES: &str = "put a value that contains special characters in double quotes, as in 'a=\"1,b=2\"'";

/// Reads the flags that set labels. Each is one literal `KEY=VALUE`.
pub fn to_set(flag: &str, texts: &[String]) -> Result<BTreeMap<String, String>, CliError> {
    let read = |text: &String| {
        let (key, value) = parse::pair(text).map_err(|why| invalid(flag, text, &why.to_string()))?;
        if pairs(text).is_ok_and(|pairs| pairs.len() > 1) {
            note(format!(
                "warning: this sets the one label `{key}` to `{value}`; for several labels, repeat {flag}"
            ));
        }
        Ok((key, value))
    };
    Ok(parse::last_values(flag, texts.iter().map(read).collect::<Result<Vec<_>, CliError>>()?))
}

fn invalid(flag: &str, text: &str, why: &str) -> CliError {
    CliError::Usage(format!("invalid {flag} `{text}`: {why}"))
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
fn unique(flag: &str, pairs: Vec<Pair>) -> Result<BTreeMap<String, String>, CliError> {
    let mut labels = BTreeMap::new();
    for (key, value) in pairs {
        let replaced = labels.insert(key.clone(), value.clone());
        if let Some(other) = replaced.filter(|other| *other != value) {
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
        all.extend(read(text).map_err(|why| invalid(flag, text, &why))?);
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

/// Whether a text that is not a valid selector can only be one label, as `note=hi there!` and `json={"a":1,"b":2}` can.
fn is_one_label(text: &str) -> bool {
    let starts_as_selector = text.split_once(',').is_some_and(|(first, _)| first.parse::<Selector>().is_ok());
    !has_operator(text) && !starts_as_selector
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
    /// The flags as literal `KEY=VALUE` labels, if that is possible and differs from `selector`.
    pub literal: Option<Selector>,
}

impl Readings {
    /// Reads flags that must all match.
    pub fn new(texts: &[String]) -> Self {
        let literal =
            |text: &str| parse::pair(text).map(|(key, value)| Term { key, test: Test::Equals(value) });
        let terms = |text: &String| match (text.parse::<Selector>(), literal(text)) {
            (Ok(selector), _) => Ok(selector.0),
            (Err(_), Ok(term)) if is_one_label(text) => Ok(vec![term]),
            (Err(why), _) => Err(CliError::Usage(format!("invalid selector `{text}`: {why}; {QUOTES}"))),
        };
        let selector =
            texts.iter().map(terms).collect::<Result<Vec<_>, _>>().map(|terms| Selector(terms.concat()));
        // Beside a flag that has two readings, such as `zones=a,b`, the others keep their only sensible one.
        let has_comma = texts.iter().any(|text| text.contains(','));
        let as_label = |text: &String| match terms(text) {
            Ok(terms) if has_comma && (!text.contains(',') || has_operator(text) || !text.contains('=')) => {
                Some(terms)
            }
            _ => literal(text).ok().map(|term| vec![term]),
        };
        let literal =
            texts.iter().map(as_label).collect::<Option<Vec<_>>>().map(|terms| Selector(terms.concat()));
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
        let read = to_require;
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

    #[test]
    fn a_flag_sets_one_label_to_its_text() {
        for value in ["1,b=2", "http://x/a,b=c", r#""a,b""#, "a b,c=d", ""] {
            assert_eq!(shown(to_set, &["a=first", &format!("a={value}")]), Some(format!("[a|{value}]")));
        }
        assert_eq!(shown(to_set, &["a"]), None);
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
            ("url=x?a=1,b", Some(r#"url="x?a=1,b""#), None),
        ] {
            let readings = Readings::new(&[text.to_owned()]);
            let found = [readings.selector.ok(), readings.literal].map(|one| one.map(|one| one.to_string()));
            assert_eq!(found.each_ref().map(Option::as_deref), [selector, literal], "{text}");
        }
    }
}
