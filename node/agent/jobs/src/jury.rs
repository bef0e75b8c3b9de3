//! Calls a checker or an interactor in its style, and reads its ruling. Everything here blocks.

use std::fs::File;
use std::io::{self, Read as _};

use sandkeeper_agent_shim::runner::protocol::{FEEDBACK, JURY_PATHS, NEXT_PASS, Run};
use sandkeeper_proto::v1::{self, CaseStatus, CheckerStyle};

use super::program::{Context, Finished, Program, tool_limits};
use super::scores::Award;
use super::{compiled, testlib};

/// How much of each of its streams and feedback files is kept, and the least that it may write.
pub(super) const KEPT_BYTES: usize = 64 << 10;
const MIN_OUTPUT: u64 = 128 << 20;
/// The exit codes of the style ICPC, and its feedback files.
const ACCEPTS: i32 = 42;
const REJECTS: i32 = 43;
const FEEDBACK_FILES: [&str; 5] =
    ["judgeerror.txt", "judgemessage.txt", "teammessage.txt", "score.txt", "score_multiplier.txt"];
/// Keeps every sum finite.
const MAX_AWARD: f64 = 1e100;

/// A checker or an interactor.
pub(super) struct Jury<'a> {
    pub(super) program: Program<'a>,
    role: &'static str,
    spec: &'a v1::JobProgram,
}

/// The decision on one run of the submission.
pub(super) struct Ruling {
    pub(super) status: CaseStatus,
    pub(super) message: String,
    pub(super) award: Option<Award>,
    /// The submission must run again, on this.
    pub(super) next_input: Option<File>,
}

impl Ruling {
    pub(super) fn new(status: CaseStatus, message: String) -> Self {
        Self { status, message, award: None, next_input: None }
    }
}

impl<'a> Jury<'a> {
    pub(super) fn start(
        context: Context<'a>,
        role: &'static str,
        spec: &'a v1::JobProgram,
    ) -> io::Result<Self> {
        let limits = tool_limits(spec.time_limit, spec.memory_limit, context.task.max_output.max(MIN_OUTPUT));
        let mut run = Run { limits, keeps_files: spec.max_passes > 1, ..Run::default() };
        if spec.style() == CheckerStyle::Icpc {
            run.collect = FEEDBACK_FILES
                .iter()
                .map(|name| format!("{FEEDBACK}{name}"))
                .chain([NEXT_PASS.into()])
                .collect();
        }
        Ok(Self {
            program: Program { runner: compiled::start(context, role, spec)?, run, kept: KEPT_BYTES },
            role,
            spec,
        })
    }

    /// Sets up the runs for one pass of a case.
    pub(super) fn prepare(&mut self, case: &v1::JobCase, pass: u32) {
        let [input, output, answer] = JURY_PATHS;
        let style = self.spec.style();
        let paths = match style {
            CheckerStyle::Unspecified | CheckerStyle::Testlib => [input, output, answer],
            CheckerStyle::Icpc => [input, answer, FEEDBACK],
            CheckerStyle::Cms => [input, answer, output],
        };
        self.program.run.command =
            [&self.spec.command[..], &paths.map(str::to_owned), &case.checker_args].concat();
        self.program.run.pass = (style == CheckerStyle::Icpc).then_some(pass);
    }

    /// Whether an interactor has ended without rejecting the submission.
    pub(super) fn is_satisfied(&self, run: &v1::CaseResult) -> bool {
        if self.spec.style() == CheckerStyle::Icpc {
            exit_code(run) == Some(ACCEPTS)
        } else {
            exit_code(run) == Some(0) || testlib::points(run).is_some()
        }
    }

    /// For `output` and `works`, see [`testlib::verdict`].
    pub(super) fn ruling(
        &self,
        Finished { result: run, files }: Finished,
        output: &[u8],
        works: impl FnOnce() -> io::Result<bool>,
    ) -> io::Result<Ruling> {
        match self.spec.style() {
            CheckerStyle::Unspecified | CheckerStyle::Testlib => {
                if let Some(points) = exit_code(&run).and(testlib::points(&run)).and_then(number) {
                    let ruling = Ruling::new(CaseStatus::PartiallyAccepted, text(testlib::comment(&run)));
                    return Ok(Ruling { award: Some(self.award(points)), ..ruling });
                }
                testlib::verdict(self.role, &run, output, works)
                    .map(|verdict| Ruling::new(verdict.status, verdict.comment))
            }
            CheckerStyle::Cms if exit_code(&run) == Some(0) => {
                let award = Some(Award::Share(self.score("its output", &run.stdout, 1.0)?));
                Ok(Ruling { award, ..Ruling::new(CaseStatus::PartiallyAccepted, text(&run.stderr)) })
            }
            CheckerStyle::Cms => Err(testlib::failure(self.role, &run.message, text(&run.stderr))),
            CheckerStyle::Icpc => self.read_feedback(&run, files),
        }
    }

    fn read_feedback(&self, run: &v1::CaseResult, mut files: Vec<(String, File)>) -> io::Result<Ruling> {
        let next_input = files.pop_if(|(path, _)| path == NEXT_PASS).map(|(_, file)| file);
        let mut texts = FEEDBACK_FILES.map(|_| Vec::new());
        for (name, content) in FEEDBACK_FILES.into_iter().zip(&mut texts) {
            if let Some((_, file)) = files.iter().find(|(path, _)| path.strip_prefix(FEEDBACK) == Some(name))
            {
                file.take(KEPT_BYTES as u64).read_to_end(content)?;
            }
        }
        let [error, for_judge, for_team, points, share] = texts.each_ref().map(Vec::as_slice);
        let comments = [for_judge, for_team, &run.stderr, &run.stdout];
        let message = comments.into_iter().map(text).find(|text| !text.is_empty()).unwrap_or_default();
        let cause = match exit_code(run) {
            Some(REJECTS) => return Ok(Ruling::new(CaseStatus::WrongAnswer, message)),
            Some(ACCEPTS) if next_input.is_none() && self.spec.writes_score == Some(points.is_empty()) => {
                if points.is_empty() {
                    "accepted the output without writing score.txt".to_owned()
                } else {
                    "wrote score.txt, although the problem has no custom scores".to_owned()
                }
            }
            Some(ACCEPTS) => {
                let award = match (points, share) {
                    ([], []) => None,
                    (_, []) => Some(self.award(self.score("score.txt", points, MAX_AWARD)?)),
                    _ => Some(Award::Share(self.score("score_multiplier.txt", share, 1.0)?)),
                };
                return Ok(Ruling { status: CaseStatus::Accepted, message, award, next_input });
            }
            Some(code) => format!("exited with code {code}, not {ACCEPTS} or {REJECTS}"),
            None => run.message.clone(),
        };
        Err(testlib::failure(self.role, &cause, text(&[error, for_judge, &run.stderr].concat())))
    }

    fn score(&self, source: &str, content: &[u8], most: f64) -> io::Result<f64> {
        number(content).filter(|score| *score <= most).ok_or_else(|| {
            testlib::failure(
                self.role,
                &format!("{source} is not a number from 0 to {most:?}"),
                text(content),
            )
        })
    }

    fn award(&self, points: f64) -> Award {
        self.spec.max_points.map_or(Award::Points(points), |most| Award::Share(points / most))
    }
}

/// `None`: it was killed, or has exceeded a limit.
fn exit_code(run: &v1::CaseResult) -> Option<i32> {
    let is_within_limits = matches!(run.status(), CaseStatus::Accepted | CaseStatus::RuntimeError);
    run.exit_code.filter(|_| is_within_limits && run.signal.is_none())
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).trim().to_owned()
}

/// The first word, if it can be a score.
fn number(bytes: &[u8]) -> Option<f64> {
    text(bytes).split_whitespace().next()?.parse().ok().filter(|score| (0.0..=MAX_AWARD).contains(score))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fuzz_checker_output() {
        let long = format!("points 1e2 {}", "é€".repeat(200));
        let samples = [
            "points 2.5 close\npoints 9",
            "partially correct (16) ok",
            "  File \"a.py\", line 1\nValueError\npoints 0",
            &long,
        ];
        test_fuzz::fuzz_text!("checker output", samples, |comment: &str| {
            let run = |code: i32| v1::CaseResult {
                status: CaseStatus::RuntimeError.into(),
                exit_code: Some(code),
                stderr: comment.as_bytes().to_vec().into(),
                ..Default::default()
            };
            // A submission cannot fail the job with output that the checker quotes.
            let quoted = testlib::verdict("checker", &run(1), comment.as_bytes(), || Ok(false));
            assert_eq!(quoted.unwrap().status, CaseStatus::WrongAnswer);
            let failure = testlib::verdict("checker", &run(3), b"", || Ok(true)).unwrap_err();
            assert!(failure.to_string().len() < 1_000);
            let points = testlib::points(&run(7)).and_then(number);
            assert!(points.is_none_or(|points| points.is_finite() && points >= 0.0));
            points.is_some()
        });
    }
}
