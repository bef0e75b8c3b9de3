//! The rules of `.dockerignore`.

use std::io;
use std::path::Path;

use crate::dockerfile::normalize_text;
use crate::error::because;
use crate::files::Pattern;
use crate::image::clean_names;

/// Each `**` inside a name doubles the patterns of a rule.
const MAX_INNER_WILDCARDS: usize = 4;

#[derive(Default)]
pub(super) struct Rules(Vec<Rule>);

struct Rule {
    /// A path must match one of them.
    patterns: Vec<Pattern>,
    /// The line starts with `!`.
    is_exception: bool,
    /// The patterns of its names, up to the first `**`.
    names: Vec<Pattern>,
    has_any_depth: bool,
}

impl Rules {
    pub(super) fn parse(text: &str) -> io::Result<Self> {
        if text.contains('\0') {
            return Err(io::Error::other("it contains NUL bytes; save it as UTF-8"));
        }
        let text = normalize_text(text);
        let lines =
            text.lines().zip(1..).filter(|(line, _)| !line.starts_with('#') && !line.trim().is_empty());
        let rule = |(line, number): (&str, u32)| {
            Rule::parse(line.trim()).map_err(|error| because(format_args!("line {number}"), &error))
        };
        lines.map(rule).collect::<io::Result<_>>().map(Self)
    }

    /// The last rule that matches the path or one of its parents decides.
    pub(super) fn excludes(&self, path: &Path) -> bool {
        let paths = || path.ancestors().map(Path::as_os_str).filter(|path| !path.is_empty());
        self.0
            .iter()
            .rfind(|rule| paths().any(|path| rule.patterns.iter().any(|pattern| pattern.matches(path))))
            .is_some_and(|rule| !rule.is_exception)
    }

    /// Whether an exception could match something below an excluded directory.
    pub(super) fn may_include_below(&self, directory: &Path) -> bool {
        self.0.iter().filter(|rule| rule.is_exception).any(|rule| {
            (rule.has_any_depth || rule.names.len() > directory.iter().count())
                && rule.names.iter().zip(directory).all(|(pattern, name)| pattern.matches(name))
        })
    }
}

impl Rule {
    fn parse(line: &str) -> io::Result<Self> {
        let path = line.strip_prefix('!').unwrap_or(line).trim();
        // A path outside the context matches nothing.
        let names = if path.starts_with("../") { Vec::new() } else { clean_names(path) };
        let alternatives = alternatives(&names.join("/"))?;
        let fixed = names.iter().take_while(|name| !name.contains("**"));
        Ok(Self {
            patterns: alternatives.iter().map(|text| Pattern::new(text)).collect::<io::Result<_>>()?,
            is_exception: line.starts_with('!'),
            names: fixed.map(|name| Pattern::new(name)).collect::<io::Result<_>>()?,
            has_any_depth: line.contains("**"),
        })
    }
}

/// Rewrites each `**` inside a name. In Docker, it and a `/` after it match nothing, or any text that ends with `/`.
fn alternatives(pattern: &str) -> io::Result<Vec<String>> {
    let (mut found, mut rest) = (vec![String::new()], pattern);
    while let Some((before, after)) = rest.split_once("**") {
        let after = after.trim_start_matches('*');
        let is_inner = !after.is_empty() && !before.is_empty() && !before.ends_with('/');
        rest = if is_inner { after.strip_prefix('/').unwrap_or(after) } else { after };
        let endings: &[&str] = if is_inner { &["", "*/**/"] } else { &["**"] };
        if found.len() * endings.len() > 1 << MAX_INNER_WILDCARDS {
            return Err(io::Error::other(format!("more than {MAX_INNER_WILDCARDS} ** are inside names")));
        }
        let extend =
            |start: &String| endings.iter().map(|end| format!("{start}{before}{end}")).collect::<Vec<_>>();
        found = found.iter().flat_map(extend).collect();
    }
    Ok(found.into_iter().map(|start| start + rest).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rules_match_as_in_docker() {
        for (text, excluded, included) in [
            ("*.log", "a.log", "dir/a.log"),
            ("**/*.log", "a.log", "a.logs"),
            ("**.log", "x/y/a.log", "x/log"),
            ("/build/", "build/x/y", "src/build"),
            ("build/**", "build/x/y", "build"),
            ("./a/../b\n../c", "b", "c"),
            ("*\n!src\nsrc/secret", "src/secret/key", "src/main.rs"),
            ("build**", "builds/x/y", "x/build"),
            ("a**/b", "ax/y/b", "axb"),
            ("a**/b", "ab", "x/a/b"),
            ("config**/*.key", "config-old/a.key", "other/a.key"),
            ("file[^a]", "fileb", "filea"),
            (r"\*", "*", "a"),
            ("\u{feff}.env \r\n#a\r\n", ".env", "#a"),
        ] {
            let rules = Rules::parse(text).unwrap();
            assert!(rules.excludes(Path::new(excluded)), "{text:?} includes {excluded}");
            assert!(!rules.excludes(Path::new(included)), "{text:?} excludes {included}");
        }
    }

    #[test]
    fn a_bad_pattern_is_reported_with_its_line() {
        assert!(Rules::parse("a\n[").err().unwrap().to_string().starts_with("line 2: invalid pattern"));
        assert!(
            Rules::parse(&"a**/b".repeat(5)).err().unwrap().to_string().starts_with("line 1: more than 4")
        );
    }
}
