//! Selects files by patterns: those of `.dockerignore`, `--exclude` and `--parents`.

use std::io;
use std::path::{Path, PathBuf};

use super::pattern::Pattern;
use super::walk::{Node, walk};
use crate::error::because;
use crate::image::clean_names;
use crate::syntax::normalize_text;

/// Selects the files that none of its sets of rules excludes.
#[derive(Default)]
pub struct Filter(Vec<Rules>);

impl Filter {
    pub fn from_ignore_file(text: &str) -> io::Result<Self> {
        Ok(Self(vec![Rules::parse(text)?]))
    }

    pub fn for_copy(include: Option<&str>, exclude: &[String]) -> io::Result<Self> {
        // Unlike in `.dockerignore`, an absolute pattern matches nothing.
        let relative = exclude.iter().filter(|pattern| !pattern.trim_start_matches('!').starts_with('/'));
        let mut sets = vec![Rules(relative.map(|pattern| Rule::parse(pattern)).collect::<io::Result<_>>()?)];
        if let Some(pattern) = include {
            sets.push(Rules(vec![Rule::parse("*")?, Rule::parse(&format!("!{pattern}"))?]));
        }
        Ok(Self(sets))
    }

    pub fn excludes(&self, path: &Path) -> bool {
        self.0.iter().any(|rules| rules.excludes(path))
    }

    /// Visits the selected files below `top`, parents first. An excluded directory is visited only if something in it
    /// is selected. `check` is called for every file, and can stop the search.
    pub fn walk(
        &self,
        top: &Path,
        check: &dyn Fn() -> io::Result<()>,
        visit: &mut dyn FnMut(&Path, &Node) -> io::Result<()>,
    ) -> io::Result<()> {
        let mut deferred: Vec<PathBuf> = Vec::new();
        walk(top, &mut |path, node| {
            check()?;
            deferred.retain(|parent| path.starts_with(parent));
            if self.excludes(path) {
                deferred.push(path.to_owned());
                return Ok(self.0.iter().all(|rules| rules.may_include_below(path) || !rules.excludes(path)));
            }
            for parent in deferred.drain(..) {
                visit(&parent, &Node::at(top.join(&parent))?)?;
            }
            visit(path, node).map(|()| true)
        })
    }
}

struct Rules(Vec<Rule>);

struct Rule {
    pattern: Pattern,
    /// The line starts with `!`.
    is_exception: bool,
    /// The patterns of an exception's names, up to the first `**` or escaped `/`.
    names: Vec<Pattern>,
    has_any_depth: bool,
}

impl Rules {
    fn parse(text: &str) -> io::Result<Self> {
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
    fn excludes(&self, path: &Path) -> bool {
        let paths = || path.ancestors().map(Path::as_os_str).filter(|path| !path.is_empty());
        self.0
            .iter()
            .rfind(|rule| paths().any(|path| rule.pattern.matches(path)))
            .is_some_and(|rule| !rule.is_exception)
    }

    /// Whether an exception could match something below an excluded directory.
    fn may_include_below(&self, directory: &Path) -> bool {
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
        let is_exception = line.starts_with('!');
        let fixed =
            names.iter().take_while(|name| is_exception && !name.contains("**") && !name.ends_with('\\'));
        Ok(Self {
            pattern: Pattern::path(&names.join("/"))?,
            is_exception,
            names: fixed.map(|name| Pattern::name(name)).collect::<io::Result<_>>()?,
            has_any_depth: line.contains("**") || line.contains("\\/"),
        })
    }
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
            (r"[a\-c]", "-", "b"),
            (r"[\]x]", "]", "[]"),
            ("[[]id].js", "[id].js", "i.js"),
            ("[!a]", "a", "b"),
            ("a[^x]b", "a-b", "a/b"),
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
    }

    #[test]
    fn many_wildcards_do_not_take_exponential_time() {
        let rules = Rules::parse(&("*a".repeat(30) + "b")).unwrap();
        assert!(!rules.excludes(&Path::new(&"a".repeat(100)).join("file")));
    }

    #[test]
    fn fuzz_ignore_files() {
        let samples = [
            "a\n!a\\/c.log",
            "*\n!a/b*/c.log",
            "# x\r\n/a/\n!**/*.log",
            "a**/c.l?g\n[^b-d]\n!./a/../[a\\]]/**",
        ];
        test_fuzz::fuzz_text!("ignore files", samples, |text: &str| {
            let Ok(rules) = Rules::parse(text) else { return false };
            for path in ["a/b/c.log", "a/c.log", "é/a/b"].map(Path::new) {
                let is_skipped = |parent| rules.excludes(parent) && !rules.may_include_below(parent);
                assert!(rules.excludes(path) || !path.ancestors().skip(1).any(is_skipped), "{text:?}");
            }
            true
        });
    }
}
