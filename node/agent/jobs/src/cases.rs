//! Compiles a job's programs once, and judges its cases one after the other. Everything here blocks.

use std::collections::HashMap;
use std::fs::File;
use std::io::{self, BufReader, Read as _, Seek as _};
use std::os::fd::AsFd as _;

use futures::executor::block_on;
use sandkeeper_agent_shim::runner::protocol::FILES_BYTES;
use sandkeeper_proto::v1::{self, CaseStatus, JobStatus};

use super::compare::Rules;
use super::cpus::Cpus;
use super::inputs::stdin_of;
use super::interactive::{Interaction, interact};
use super::jury::{self, Jury, Ruling};
use super::outputs::{Budget, Capture, MAX_MESSAGE, cut_text};
use super::program::{Compiled, Context, Finished, Program, Streams};
use super::scores::{self, Award, Scores};
use super::{testlib, verdict};

/// A job that fails keeps the cases that it has judged.
pub(super) fn run(context: Context<'_>, cpus: &Cpus) -> v1::JobResult {
    let mut result = v1::JobResult { status: JobStatus::Exited.into(), ..v1::JobResult::default() };
    let mut scores = Scores::new(context.task);
    if let Err(error) = fill(context, cpus, &mut scores, &mut result) {
        result.status = JobStatus::Failed.into();
        result.error = error.to_string();
    }
    if !context.task.cases.is_empty() {
        scores.sum_up(&mut result);
        verdict::add_peaks(&mut result);
    }
    result
}

fn fill<'a>(
    context: Context<'a>,
    cpus: &Cpus,
    scores: &mut Scores<'a>,
    result: &mut v1::JobResult,
) -> io::Result<()> {
    let task = context.task;
    let Compiled { program: submission, compiler_result } = context.submission()?;
    result.compile = compiler_result.map(Box::new);
    if let Some(failed) = result.compile.as_mut().filter(|run| run.status() != CaseStatus::Accepted) {
        cut_text(&mut failed.message, MAX_MESSAGE);
        // A compiler that is missing is not the submission's fault. A shell or `env` reports that with 127.
        match failed.exit_code {
            None => return Err(io::Error::other(failed.message.clone())),
            Some(127) => {
                let mut cause = String::from_utf8_lossy(&failed.stderr).trim().to_owned();
                cut_text(&mut cause, MAX_MESSAGE);
                return Err(io::Error::other(format!("cannot start the compiler: {cause}")));
            }
            Some(_) => {}
        }
        result.set_status(JobStatus::CompileError);
        return Ok(());
    }
    let checker = task.checker.as_ref().map(|spec| Jury::start(context, "checker", spec)).transpose()?;
    let mut interactor =
        task.interactor.as_ref().map(|spec| Jury::start(context, "interactor", spec)).transpose()?;
    if let Some(interactor) = &mut interactor {
        interactor.program.run.limits.wall_time += submission.run.limits.wall_time;
    }
    let mut judge = Judge {
        context,
        cpus,
        submission,
        checker,
        interactor,
        budget: Budget::default(),
        has_accepted: false,
        tests: HashMap::new(),
    };
    if task.cases.is_empty() {
        let (run, _) = judge.case(&v1::JobCase { stdin: Some(stdin_of(task)), ..v1::JobCase::default() })?;
        *result = v1::JobResult { compile: result.compile.take(), ..verdict::of_only_run(run) };
    }
    for (number, case) in (1..).zip(&task.cases) {
        let judged = if scores.skips(case) { Ok((scores::skipped(), None)) } else { judge.case_once(case) };
        let (mut run, award) = judged.map_err(|error| io::Error::other(format!("case {number}: {error}")))?;
        scores.record(case, &mut run, award);
        let stops = task.stop_on_failure && run.status() != CaseStatus::Accepted;
        result.cases.push(run);
        if stops {
            break;
        }
    }
    Ok(())
}

struct Judge<'a> {
    context: Context<'a>,
    cpus: &'a Cpus,
    submission: Program<'a>,
    checker: Option<Jury<'a>>,
    interactor: Option<Jury<'a>>,
    budget: Budget,
    /// An earlier case was accepted, so the checker works.
    has_accepted: bool,
    /// Cached results by `test_id`, so that cases with the same test run it only once.
    tests: HashMap<u32, Judged>,
}

/// The result of a case, and what its checker has awarded.
type Judged = (v1::CaseResult, Option<Award>);

impl Judge<'_> {
    /// Runs a case, unless the same test has run before.
    fn case_once(&mut self, case: &v1::JobCase) -> io::Result<Judged> {
        if let Some((mut run, award)) = self.tests.get(&case.test_id).cloned() {
            self.budget.keep_streams(&mut run);
            return Ok((run, award));
        }
        let (run, award) = self.case(case)?;
        if case.test_id > 0 {
            self.tests.insert(case.test_id, (v1::CaseResult { files: Vec::new(), ..run.clone() }, award));
        }
        Ok((run, award))
    }

    /// The result is that of the last pass, with the highest measurements of any.
    fn case(&mut self, case: &v1::JobCase) -> io::Result<Judged> {
        let Context { task, inputs, .. } = self.context;
        let mut input = inputs.expose(case.stdin.as_ref())?;
        let mut passes = v1::JobResult::default();
        for pass in 0..task.max_passes() {
            self.checker.iter_mut().chain(&mut self.interactor).for_each(|jury| jury.prepare(case, pass));
            let budget = self.budget.bytes;
            let (mut run, ruling) = self.pass(case, &input)?;
            let v1::CaseResult { wall_time, cpu_time, peak_memory_bytes, .. } = run;
            passes.cases.push(v1::CaseResult {
                wall_time,
                cpu_time,
                peak_memory_bytes,
                ..Default::default()
            });
            let Some(next) = ruling.next_input else {
                verdict::add_peaks(&mut passes);
                run.wall_time = passes.wall_time;
                run.cpu_time = passes.cpu_time;
                run.status = ruling.status.into();
                run.message = ruling.message;
                run.peak_memory_bytes = passes.peak_memory_bytes;
                self.has_accepted |= scores::passes(&run);
                cut_text(&mut run.message, MAX_MESSAGE);
                return Ok((run, ruling.award));
            };
            let size = next.metadata()?.len().min(FILES_BYTES);
            let mut copy = inputs.cache.temporary(size)?;
            io::copy(&mut next.take(size), &mut copy)?;
            input = inputs.cache.expose(copy.path())?;
            // Only the outputs of the last pass are kept.
            self.budget.bytes = budget;
        }
        Err(io::Error::other(format!(
            "the validator asks for more passes than the limit of {}",
            task.max_passes()
        )))
    }

    fn pass(&mut self, case: &v1::JobCase, input: &File) -> io::Result<(v1::CaseResult, Ruling)> {
        let Context { task, inputs, cancelled, .. } = self.context;
        let is_checked =
            self.checker.is_some() || (case.expected_output.is_some() && self.interactor.is_none());
        let needs_file = is_checked || self.interactor.is_none();
        let space = match needs_file.then(|| inputs.cache.reserve(task.max_output, cancelled)).transpose() {
            Err(_) if !is_checked => None,
            space => space?,
        };
        let output = space.as_ref().map(|_| inputs.cache.temporary(0)).transpose()?;
        let spool = output.as_ref();

        let cpu = block_on(cancelled.run_until_cancelled(self.cpus.take_if(task.pin_cpu, &inputs.namespace)));
        let cpu = cpu.ok_or_else(|| io::Error::other("the job was cancelled"))?;
        // They take turns, which is fastest on one CPU.
        for program in self.interactor.iter_mut().map(|jury| &mut jury.program).chain([&mut self.submission])
        {
            program.run.cpu = cpu.as_ref().map(|cpu| cpu.number);
        }
        let Interaction { submitted: Finished { mut result, files }, ruling } =
            if let Some(interactor) = &self.interactor {
                let answer = inputs.expose(case.expected_output.as_ref())?;
                let jury = &[Some(input.as_fd()), None, Some(answer.as_fd())];
                // An interactor works if it gets as far as reading from the submission.
                let works = || {
                    let mut line = inputs.expose(Some(&v1::JobData { content: "\n".into(), blob: None }))?;
                    interactor.program.run(Streams { jury, ..Streams::reading(line.as_fd()) })?;
                    Ok(line.stream_position()? > 0)
                };
                interact(&self.submission, interactor, jury, spool, works)?
            } else {
                let submitted = self.submission.run(Streams { spool, ..Streams::reading(input.as_fd()) })?;
                Interaction { submitted, ruling: None }
            };
        drop(cpu);
        let mut ruling = ruling.unwrap_or_else(|| Ruling::new(result.status(), result.message.clone()));
        // Only through a compiler can the submission decide whether its command exists.
        if ruling.status == CaseStatus::RuntimeError && result.exit_code.is_none() && task.compile.is_none() {
            return Err(io::Error::other(result.message));
        }

        self.budget.keep_streams(&mut result);
        for (path, file) in files {
            let mut content = Capture::new(self.budget.bytes, None);
            io::copy(&mut file.take(self.budget.bytes as u64 + 1), &mut content)?;
            result.files.extend(self.budget.keep_file(path, content));
        }
        if let Some(output) = output.filter(|_| is_checked && ruling.status == CaseStatus::Accepted) {
            ruling = self.check(case, input, &inputs.cache.expose(output.path())?)?;
        }
        Ok((result, ruling))
    }

    fn check(&self, case: &v1::JobCase, input: &File, mut output: &File) -> io::Result<Ruling> {
        let Context { task, inputs, .. } = self.context;
        let Some(checker) = &self.checker else {
            let mut expected = inputs.read(&case.expected_output.clone().unwrap_or_default())?;
            let found =
                Rules::for_case(task, case)?.difference(&mut expected, &mut BufReader::new(output))?;
            let status = if found.is_some() { CaseStatus::WrongAnswer } else { CaseStatus::Accepted };
            return Ok(Ruling::new(status, found.unwrap_or_default()));
        };
        let answer = inputs.expose(case.expected_output.as_ref())?;
        let run_on = |output: &File| {
            let jury = &[input, output, &answer].map(|file| Some(file.as_fd()));
            checker.program.run(Streams { jury, ..Streams::reading(output.as_fd()) })
        };
        let run = run_on(output)?;
        let mut start = Vec::new();
        output.rewind()?;
        output.take(jury::KEPT_BYTES as u64).read_to_end(&mut start)?;
        let comment = run.result.clone();
        checker.ruling(run, &start, || {
            let lacks_answer = answer.metadata()?.len() == 0;
            Ok(self.has_accepted
                || (lacks_answer && testlib::has_parse_error(&comment))
                || testlib::has_decided(&run_on(&answer)?.result, &[]))
        })
    }
}
