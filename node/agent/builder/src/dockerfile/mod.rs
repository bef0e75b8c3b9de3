//! The syntax of Dockerfiles.
//!
//! `parse-dockerfile` parses each instruction. The file is split into instructions here, because that crate finds a
//! heredoc only at the start of a command, and so rejects `RUN cat <<EOF`.

mod expand;

use parse_dockerfile::{Flag, Instruction};

pub(crate) use self::expand::{Budget, Expander, split_words};
use crate::error::{BuildError, Result, bail};

const MAX_BYTES: usize = 512 << 10;
const MAX_INSTRUCTIONS: usize = 4_096;
/// The parser accepts an instruction only within a stage.
const PROLOGUE: &str = "FROM scratch\n";

/// A Dockerfile whose instructions and flags are all supported.
pub(crate) struct Dockerfile {
    pub(crate) escape: char,
    pub(crate) statements: Vec<Statement>,
}

/// One instruction.
pub(crate) struct Statement {
    pub(crate) line: u32,
    /// Without line continuations, comments and the bodies of heredocs.
    pub(crate) text: String,
    pub(crate) heredocs: Vec<Heredoc>,
    /// The input of the parser.
    source: String,
}

pub(crate) struct Heredoc {
    pub(crate) name: String,
    pub(crate) body: String,
    /// Variables in the body are not expanded.
    pub(crate) quoted: bool,
    strip_tabs: bool,
}

impl Dockerfile {
    pub(crate) fn parse(text: &str) -> Result<Self> {
        if text.len() > MAX_BYTES {
            bail!("the Dockerfile is larger than {} KiB; move scripts into the context", MAX_BYTES >> 10);
        }
        if text.contains('\0') {
            bail!("the Dockerfile contains NUL bytes; save it as UTF-8");
        }
        let text = normalize_text(text);
        let escape = escape_character(&text)?;
        let (mut lines, mut statements) = (text.lines().zip(1..), Vec::new());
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
pub(crate) fn normalize_text(text: &str) -> String {
    text.trim_start_matches('\u{feff}').replace(if text.contains('\n') { "\r\n" } else { "\r" }, "\n")
}

fn has_content(line: &str) -> bool {
    line.trim_start().starts_with(|first| first != '#')
}

fn escape_character(text: &str) -> Result<char> {
    let head: Vec<&str> = text.lines().take_while(|line| line.starts_with('#')).chain([PROLOGUE]).collect();
    match parse_dockerfile::parse(&head.join("\n")) {
        Ok(parsed) => Ok(parsed.parser_directives.escape.map_or('\\', |escape| escape.value.value)),
        Err(error) => Err(BuildError::new(format!("{error:#}")).at(error.line() as u32)),
    }
}

impl Statement {
    fn read<'a>(
        line: u32,
        first: &'a str,
        rest: &mut impl Iterator<Item = &'a str>,
        escape: char,
    ) -> Result<Self> {
        let (mut text, mut part) = (String::new(), first);
        while let Some(start) = part.trim_end().strip_suffix(escape).filter(|start| !start.ends_with(escape))
        {
            text.push_str(start);
            part = rest.find(|line| has_content(line)).unwrap_or_default();
        }
        let text = (text + part).trim().to_owned();
        let mut statement = Self { line, source: format!("{PROLOGUE}{text}"), text, heredocs: Vec::new() };
        if ["RUN", "COPY", "ADD"].contains(&&*statement.keyword()) {
            statement.heredocs = find_heredocs(&statement.text);
        }
        if !statement.heredocs.is_empty() {
            statement.source = statement.source.replace("<< ", "<<").replace("<<- ", "<<-");
        }
        for heredoc in &mut statement.heredocs {
            heredoc.read_body(rest)?;
            statement.source.extend(["\n", &heredoc.name]);
        }
        statement.check_support()?;
        Ok(statement)
    }

    pub(crate) fn keyword(&self) -> String {
        self.text.split_whitespace().next().unwrap_or_default().to_uppercase()
    }

    pub(crate) fn instruction(&self) -> Result<Instruction<'_>> {
        match parse_dockerfile::parse_iter(&self.source).and_then(|mut all| all.nth(1).transpose()) {
            Ok(Some(instruction)) => Ok(instruction),
            Ok(None) => bail!("expected an instruction"),
            Err(error) => bail!("{error:#}"),
        }
    }

    /// The text after the keyword and the given number of flags.
    pub(crate) fn arguments(&self, flags: usize) -> &str {
        (0..=flags)
            .fold(&self.text, |text, _| text.trim_start_matches(|c: char| !c.is_whitespace()).trim_start())
    }

    fn check_support(&self) -> Result<()> {
        let (instruction, keyword) = (self.instruction()?, self.keyword());
        let (flags, known): (&[Flag<'_>], &[&str]) = match &instruction {
            Instruction::From(from) => (&from.options, &["platform"]),
            Instruction::Run(run) => (&run.options, &["mount", "network"]),
            Instruction::Copy(copy) => (&copy.options, &["from", "chown", "chmod", "link"]),
            Instruction::Add(add) => (&add.options, &["checksum", "chown", "chmod", "link"]),
            Instruction::Healthcheck(check) => {
                (&check.options, &["interval", "timeout", "start-period", "start-interval", "retries"])
            }
            Instruction::Onbuild(_) => {
                bail!(
                    "ONBUILD is not supported; move the instruction into the Dockerfiles that use this image"
                )
            }
            _ => return Ok(()),
        };
        for flag in flags {
            let name = &*flag.name.value;
            if !known.contains(&name) {
                bail!("{keyword} --{name} is not supported; {keyword} takes --{}", known.join(", --"));
            }
            if flag.value.is_none() && name != "link" {
                bail!("{keyword} --{name} needs a value; write --{name}=VALUE");
            }
        }
        Ok(())
    }
}

/// The heredocs that an instruction opens, without their bodies.
fn find_heredocs(text: &str) -> Vec<Heredoc> {
    let (mut words, mut found, mut in_arithmetic) = (split_words(text, '\\').into_iter(), Vec::new(), false);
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
            let (quoted, strip_tabs) = (name != written, marker.starts_with('-'));
            found.push(Heredoc { name, body: String::new(), quoted, strip_tabs });
        }
        in_arithmetic =
            (in_arithmetic || word.contains("$((") || word.starts_with("((")) && !word.contains("))");
    }
    found
}

impl Heredoc {
    fn read_body<'a>(&mut self, lines: &mut impl Iterator<Item = &'a str>) -> Result<()> {
        for line in lines {
            let line = if self.strip_tabs { line.trim_start_matches('\t') } else { line };
            if line == self.name {
                return Ok(());
            }
            self.body.extend([line, "\n"]);
        }
        bail!("the heredoc does not end; add a line with only {:?} and no spaces", self.name)
    }
}
