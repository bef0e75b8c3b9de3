//! Interprets the run of a checker or an interactor by testlib's exit codes.
//!
//! Interpreters also exit with 1 or 2 when a program cannot start or crashes. Only their messages tell that from a
//! rejection. A crash fails the job, unless a program that otherwise works has crashed on the submission's output.

use std::io;
use std::sync::LazyLock;

use regex::bytes::Regex;
use sandkeeper_proto::v1::{self, CaseStatus};

/// How much of each end of a long comment an error quotes.
const QUOTED: usize = 400;

/// The lines with which runtimes report a crash.
static CRASH: LazyLock<Regex> = LazyLock::new(|| {
    any_of(&[
        // Python
        r#"^  File ".*", line \d+"#,
        r"^\S+: (can't open file '|No module named )",
        // Java
        r#"^Exception in thread ""#,
        r"^Error: (Could not (find or load|create the)|Unable to (access|initialize)|LinkageError|Main method)",
        r"^Error occurred during initialization",
        // Node.js
        r"^    at .*:\d+:\d+\)?$",
        // Go
        r"^goroutine \d+ .*\]:$",
        // Shells, and the dynamic linker
        r"^\S+: (-c: )?(line )?\d+: .*([Ss]yntax error|unexpected EOF while|: (command )?not found|unbound variable|parameter not set)",
        r"^\S*sh: (\d+: )?(syntax error|([Cc]an't|cannot) open |\S+: not found)",
        r"^\S+: \S+: version .* not found \(required by ",
    ])
});

/// The errors that no output can be blamed for.
static DEFECT: LazyLock<Regex> = LazyLock::new(|| {
    any_of(&[
        r"^(Name|Import|ModuleNotFound|FileNotFound|Recursion|Memory|Reference)Error\b",
        r"^Exception in thread .*(NoClassDefFoundError|FileNotFoundException|OutOfMemoryError)",
        r"^Error: Cannot find module|: (command )?not found$",
    ])
});

/// The errors that malformed or missing data causes.
static PARSE_ERROR: LazyLock<Regex> = LazyLock::new(|| {
    any_of(&[
        r"\b(Value|Index|Key|EOF|Assertion|UnicodeDecode|JSONDecode)Error\b|\bStopIteration\b",
        r"(NumberFormat|NoSuchElement|InputMismatch|IndexOutOfBounds|EOF)Exception\b",
        r"^panic: (runtime error: index out of range|strconv\.|(unexpected )?EOF)",
    ])
});

fn any_of(patterns: &[&str]) -> Regex {
    Regex::new(&format!("(?m-u){}", patterns.join("|"))).expect("the patterns are valid")
}

pub(super) fn comment(run: &v1::CaseResult) -> &[u8] {
    if run.stderr.is_empty() { &run.stdout } else { &run.stderr }
}

/// Whether a run has ended with a verdict. `output` is the start of what it has judged, which its comment may quote.
pub(super) fn has_decided(run: &v1::CaseResult, output: &[u8]) -> bool {
    let is_quoted = |line: &[u8]| output.windows(line.len()).any(|part| part == line);
    let crash = CRASH.find(comment(run)).filter(|_| matches!(run.exit_code, Some(1 | 2)));
    run.status() == CaseStatus::Accepted
        || (rejects(run) && crash.is_none_or(|line| is_quoted(line.as_bytes())))
}

pub(super) fn has_parse_error(run: &v1::CaseResult) -> bool {
    PARSE_ERROR.is_match(comment(run))
}

/// Wrong answer, presentation error, extra output, partial points, and unexpected end of file.
fn rejects(run: &v1::CaseResult) -> bool {
    run.status() == CaseStatus::RuntimeError && matches!(run.exit_code, Some(1 | 2 | 4 | 7 | 8))
}

/// What a checker or an interactor has decided.
#[derive(Debug)]
pub(super) struct Verdict {
    pub(super) status: CaseStatus,
    pub(super) comment: String,
}

/// Interprets a run. After a crash, `works` tries the program without the submission's output.
pub(super) fn verdict(
    role: &str,
    run: &v1::CaseResult,
    output: &[u8],
    works: impl FnOnce() -> io::Result<bool>,
) -> io::Result<Verdict> {
    let text = String::from_utf8_lossy(comment(run)).trim().to_owned();
    if has_decided(run, output) {
        let status = if rejects(run) { CaseStatus::WrongAnswer } else { CaseStatus::Accepted };
        return Ok(Verdict { status, comment: text });
    }
    if rejects(run) && !DEFECT.is_match(comment(run)) && works()? {
        let error =
            text.lines().rfind(|line| line.contains("Error") || line.contains("Exception")).unwrap_or(&text);
        let comment = format!("the {role} has crashed on this output: {error}");
        return Ok(Verdict { status: CaseStatus::WrongAnswer, comment });
    }
    Err(failure(role, &run.message, text))
}

/// The points that a run has awarded with exit code 7, or with `_pc`, whose exit code is its argument.
pub(super) fn points(run: &v1::CaseResult) -> Option<&[u8]> {
    if let Some(rest) = run.stderr.strip_prefix(b"partially correct (") {
        return rest.split(|byte| *byte == b')').next();
    }
    // The first such line counts, because the comment after it may quote the submission.
    let first = comment(run).split(|byte| *byte == b'\n').find_map(|line| line.strip_prefix(b"points "));
    first.filter(|_| run.exit_code == Some(7))
}

/// The error for a program that has not reached a verdict. `text` is its comment.
pub(super) fn failure(role: &str, cause: &str, mut text: String) -> io::Error {
    if text.len() > 2 * QUOTED {
        let middle = text.floor_char_boundary(QUOTED)..text.floor_char_boundary(text.len() - QUOTED);
        text.replace_range(middle, " ... ");
    }
    let separator = if text.is_empty() { "" } else { ": " };
    io::Error::other(format!("the {role} failed: {cause}{separator}{text}"))
}
