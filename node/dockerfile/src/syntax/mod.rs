//! The syntax of Dockerfiles, as BuildKit reads it.
//!
//! An instruction is a keyword, flags and arguments on one logical line, followed by the bodies of its heredocs. The
//! arguments stay text here, because their meaning depends on the keyword and on variables.

mod expand;
mod flags;

use serde_json::Value;

pub use self::expand::{Budget, Expander, split_words};
pub use self::flags::{Flags, parse_boolean};
use crate::error::{BuildError, Result, bail};

const MAX_BYTES: usize = 512 << 10;
const MAX_INSTRUCTIONS: usize = 4_096;
const KEYWORDS: &str = "ADD ARG CMD COPY ENTRYPOINT ENV EXPOSE FROM HEALTHCHECK LABEL MAINTAINER ONBUILD RUN \
                        SHELL STOPSIGNAL USER VOLUME WORKDIR";

/// A Dockerfile whose instructions and flags are all supported.
pub struct Dockerfile {
    pub escape: char,
    pub statements: Vec<Statement>,
}

/// One instruction.
pub struct Statement {
    pub line: u32,
    /// Without line continuations, comments and the bodies of heredocs.
    pub text: String,
    pub heredocs: Vec<Heredoc>,
    /// In upper case.
    pub keyword: String,
    pub flags: Flags,
    /// The text after the flags.
    pub arguments: String,
}

pub struct Heredoc {
    pub name: String,
    pub body: String,
    /// Variables in the body are not expanded.
    pub quoted: bool,
    strip_tabs: bool,
    /// The body with its leading tabs.
    written: String,
}

impl Dockerfile {
    pub fn parse(text: &str) -> Result<Self> {
        if text.len() > MAX_BYTES {
            bail!("the Dockerfile is larger than {} KiB; move scripts into the context", MAX_BYTES >> 10);
        }
        if text.contains('\0') {
            bail!("the Dockerfile contains NUL bytes; save it as UTF-8");
        }
        let text = normalize_text(text);
        let escape = escape_character(&text)?;
        let mut lines = text.lines().zip(1..);
        let mut statements = Vec::new();
        while let Some((first, line)) = lines.find(|(text, _)| has_content(text)) {
            if statements.len() == MAX_INSTRUCTIONS {
                bail!("the Dockerfile has more than {MAX_INSTRUCTIONS} instructions; combine some");
            }
            let mut rest = lines.by_ref().map(|(text, _)| text);
            statements.push(Statement::read(line, first, &mut rest, escape).map_err(|error| error.at(line))?);
        }
        Ok(Self { escape, statements })
    }
}

/// Removes a byte order mark, and converts line endings to LF.
pub fn normalize_text(text: &str) -> String {
    text.trim_start_matches('\u{feff}').replace(if text.contains('\n') { "\r\n" } else { "\r" }, "\n")
}

fn has_content(line: &str) -> bool {
    line.trim_start().starts_with(|first| first != '#')
}

/// Reads the parser directives, which end at the first line that is not one.
fn escape_character(text: &str) -> Result<char> {
    let directives = text.lines().map_while(|line| line.trim_start().strip_prefix('#')?.split_once('='));
    for ((name, value), line) in directives.zip(1..) {
        match (&*name.trim().to_lowercase(), value.trim()) {
            ("syntax" | "check", _) => {}
            ("escape", "`") => return Ok('`'),
            ("escape", other) if !matches!(other, "" | "\\") => {
                return Err(BuildError::new("the escape character must be \\ or `").at(line));
            }
            _ => break,
        }
    }
    Ok('\\')
}

/// A text that is split after its first word.
pub struct Clause<'a> {
    /// In upper case.
    pub keyword: String,
    pub arguments: &'a str,
}

pub fn split_keyword(text: &str) -> Clause<'_> {
    let (keyword, rest) = text.split_once(char::is_whitespace).unwrap_or((text, ""));
    Clause { keyword: keyword.to_uppercase(), arguments: rest.trim_start() }
}

/// The elements of `text`, if it is a JSON array.
pub fn json_form(text: &str) -> Result<Option<Vec<String>>> {
    let string = |value| match value {
        Value::String(text) => Ok(text),
        other => bail!("a JSON array may contain only strings; put {other} in double quotes"),
    };
    let values = serde_json::from_str::<Vec<Value>>(text).ok();
    values.map(|values| values.into_iter().map(string).collect()).transpose()
}

impl Statement {
    fn read<'a>(
        line: u32,
        first: &'a str,
        rest: &mut impl Iterator<Item = &'a str>,
        escape: char,
    ) -> Result<Self> {
        let mut text = String::new();
        let mut part = first;
        // The escape character continues a line, unless it is doubled. Comments and empty lines in between are skipped.
        while let Some(start) = part.trim_end().strip_suffix(escape).filter(|start| !start.ends_with(escape))
        {
            text.push_str(start);
            part = rest.find(|line| has_content(line)).unwrap_or_default();
        }
        let text = (text + part).trim().to_owned();
        let Clause { keyword, mut arguments } = split_keyword(&text);
        if !KEYWORDS.split(' ').any(|known| known == keyword) {
            bail!("unknown instruction '{keyword:.100}'");
        }
        let flags = Flags::take_from(&mut arguments, &keyword, escape)?;
        if arguments.is_empty() && !matches!(&*keyword, "RUN" | "CMD" | "ENTRYPOINT") {
            bail!("{keyword} needs an argument");
        }
        // The heredocs after `ONBUILD` belong to the instruction that it defers.
        let inner = if keyword == "ONBUILD" { split_keyword(arguments).keyword } else { keyword.clone() };
        let mut heredocs = match &*inner {
            "RUN" | "COPY" | "ADD" => find_heredocs(arguments),
            "ONBUILD" | "FROM" | "MAINTAINER" if keyword == "ONBUILD" => {
                bail!("{inner} cannot follow ONBUILD")
            }
            _ => Vec::new(),
        };
        for heredoc in &mut heredocs {
            heredoc.read_body(rest)?;
        }
        let arguments = arguments.to_owned();
        Ok(Self { line, text, heredocs, keyword, flags, arguments })
    }

    /// Parses the `ONBUILD` triggers of a base, as if they were written on `line`.
    pub fn parse_triggers(triggers: &[String], line: u32) -> Result<Vec<Self>> {
        let parsed = Dockerfile::parse(&triggers.join("\n"));
        let mut statements = parsed
            .map_err(|mut error| {
                error.line = line;
                error.context("the base has an invalid ONBUILD trigger")
            })?
            .statements;
        for statement in &mut statements {
            statement.line = line;
            statement.text.insert_str(0, "ONBUILD ");
        }
        Ok(statements)
    }

    /// The arguments, followed by the bodies of the heredocs as they are written.
    pub fn with_heredocs(&self) -> String {
        let bodies = self.heredocs.iter().flat_map(|heredoc| ["\n", &heredoc.written, &heredoc.name]);
        std::iter::once(self.arguments.as_str()).chain(bodies).collect()
    }

    /// The arguments as a JSON array or as words, before expansion.
    pub fn list(&self, escape: char) -> Result<Vec<String>> {
        Ok(json_form(&self.arguments)?.unwrap_or_else(|| {
            let text = self.arguments.replace("<< ", "<<").replace("<<- ", "<<-");
            split_words(&text, escape).into_iter().map(str::to_owned).collect()
        }))
    }
}

/// The heredocs that an instruction opens, without their bodies.
fn find_heredocs(text: &str) -> Vec<Heredoc> {
    let mut words = split_words(text, '\\').into_iter();
    let mut found = Vec::new();
    let mut in_arithmetic = false;
    while let Some(word) = words.next() {
        let marker = word.trim_start_matches(|c: char| c.is_ascii_digit()).strip_prefix("<<");
        if let Some(marker) = marker.filter(|marker| !in_arithmetic && !marker.contains('<')) {
            let written = match marker.strip_prefix('-').unwrap_or(marker) {
                "" => match words.next() {
                    // A number makes it a shift operator.
                    Some(next) if !next.starts_with(|c: char| c.is_ascii_digit()) => next,
                    _ => continue,
                },
                written => written,
            };
            let name = written.replace(['"', '\'', '\\'], "");
            let quoted = written.contains(['"', '\'']);
            let strip_tabs = marker.starts_with('-');
            found.push(Heredoc { name, body: String::new(), quoted, strip_tabs, written: String::new() });
        }
        in_arithmetic =
            (in_arithmetic || word.contains("$((") || word.starts_with("((")) && !word.contains("))");
    }
    found
}

impl Heredoc {
    fn read_body<'a>(&mut self, lines: &mut impl Iterator<Item = &'a str>) -> Result<()> {
        for written in lines {
            let line = if self.strip_tabs { written.trim_start_matches('\t') } else { written };
            if line == self.name {
                return Ok(());
            }
            self.written.extend([written, "\n"]);
            self.body.extend([line, "\n"]);
        }
        bail!("the heredoc does not end; add a line with only {:?} and no spaces", self.name)
    }
}
