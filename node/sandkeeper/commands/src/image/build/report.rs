//! Shows a running build on standard error: its log, or only its progress.

use std::collections::BTreeMap;

use indicatif::{ProgressBar, ProgressStyle};
use parking_lot::Mutex;
use sandkeeper_cli_base::output::{BAR_EVERY, PROGRESS_AFTER, PROGRESS_EVERY, note};
use sandkeeper_client::text::escape_line;
use sandkeeper_client::v1::{BuildLogEntry, BuildLogKind};
use sandkeeper_templates::builtin::STEP_COMMENT;
use tokio::time::{Instant, sleep};

use crate::image::view;

/// The most characters in a line of progress.
const STATUS_WIDTH: usize = 120;
const STORING: &str = "storing the image";

/// What is shown besides warnings.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Detail {
    /// Nothing.
    Quiet,
    /// The current step and its latest output: one line on a terminal, and otherwise a line for each slow step.
    Progress,
    /// Every line.
    Log,
}

/// The display of one build.
pub struct Report {
    detail: Detail,
    /// Hidden unless progress is shown on a terminal. Dropping it clears its line.
    bar: ProgressBar,
    status: Mutex<Status>,
    /// The names of steps, by the line of the Dockerfile from which each applies.
    titles: BTreeMap<u32, String>,
    /// The cluster bounds the size of a log.
    log: Mutex<Vec<String>>,
}

impl Report {
    pub fn new(detail: Detail) -> Self {
        let bar = if detail == Detail::Progress { ProgressBar::new_spinner() } else { ProgressBar::hidden() };
        if let Ok(style) = ProgressStyle::with_template("{spinner} {elapsed_precise} {wide_msg}") {
            bar.set_style(style);
        }
        Self {
            detail,
            bar,
            status: Mutex::new(Status::new()),
            titles: BTreeMap::new(),
            log: Mutex::default(),
        }
    }

    /// Shows the names that a built-in Dockerfile gives its steps, instead of their instructions.
    pub fn with_titles(self, dockerfile: &str) -> Self {
        let titles = (1..).zip(dockerfile.lines());
        let titles =
            titles.filter_map(|(number, line)| Some((number, line.strip_prefix(STEP_COMMENT)?.to_owned())));
        Self { titles: titles.collect(), ..self }
    }

    pub fn detail(&self) -> Detail {
        self.detail
    }

    /// Prints a message above the progress.
    pub fn note(&self, message: &str) {
        if self.bar.is_hidden() { note(message) } else { self.bar.println(escape_line(message)) }
    }

    /// Takes the next entry of the log.
    pub fn push(&self, entry: &BuildLogEntry) {
        let line = view::log_line(entry);
        let is_shown = match self.detail {
            Detail::Quiet => entry.kind() == BuildLogKind::Warning,
            // The scripts of the built-in templates also print warnings.
            Detail::Progress => line.trim_start().starts_with("warning: "),
            Detail::Log => true,
        };
        let is_step = matches!(entry.kind(), BuildLogKind::Step | BuildLogKind::CachedStep);
        let title = self.titles.range(..=entry.line).next_back().filter(|_| is_step);
        let mut status = self.status.lock();
        if let Some((_, title)) = title {
            status.update(entry.kind(), &line);
            let is_new_title = status.set_title(title);
            if is_new_title && is_shown {
                self.note(&status.line());
            }
        } else if is_shown {
            self.note(&line);
        } else {
            status.update(entry.kind(), &line);
        }
        self.log.lock().push(line);
    }

    /// Shows the progress until the future is dropped.
    pub async fn refresh(&self) -> ! {
        if self.detail != Detail::Progress {
            std::future::pending::<!>().await;
        }
        loop {
            sleep(BAR_EVERY).await;
            let mut status = self.status.lock();
            if !self.bar.is_hidden() {
                self.bar.set_message(status.line());
                self.bar.tick();
                continue;
            }
            let is_due = status.take_due();
            if is_due {
                note(status.line());
            }
        }
    }

    /// Removes the progress from the terminal.
    pub fn clear(&self) {
        self.bar.finish_and_clear();
    }

    /// All lines of the log, whether or not they were shown.
    pub fn into_log(self) -> Vec<String> {
        self.log.into_inner()
    }
}

/// What a build is doing.
struct Status {
    /// Such as `[2/5] `. Empty before the first step.
    step: String,
    /// The step's name, if it has one.
    title: String,
    /// The step's instruction, or its latest output.
    activity: String,
    /// When the next line is printed, without a terminal.
    due: Instant,
}

impl Status {
    fn new() -> Self {
        let due = Instant::now() + PROGRESS_AFTER;
        Self { step: String::new(), title: String::new(), activity: "starting the build".to_owned(), due }
    }

    fn update(&mut self, kind: BuildLogKind, mut line: &str) {
        if matches!(kind, BuildLogKind::Step | BuildLogKind::CachedStep)
            && let Some((number, instruction)) = line.split_once("] ")
        {
            self.step = format!("{number}] ");
            // The log has no entry for the upload that follows the last step.
            let is_last = number.trim_start_matches('[').split_once('/').is_some_and(|(at, all)| at == all);
            line = if is_last && !instruction.starts_with("RUN") { STORING } else { instruction };
            self.due = Instant::now() + PROGRESS_AFTER;
        }
        if !line.trim().is_empty() {
            line.trim().clone_into(&mut self.activity);
        }
    }

    /// Names the step that has just begun, and returns whether the one before had another name.
    fn set_title(&mut self, title: &str) -> bool {
        if self.activity == STORING {
            self.title = String::new();
            return true;
        }
        self.activity.clear();
        let is_new = self.title != title;
        title.clone_into(&mut self.title);
        is_new
    }

    /// Whether a line is due. If so, this schedules the next one.
    fn take_due(&mut self) -> bool {
        let is_due = Instant::now() >= self.due;
        if is_due {
            self.due = Instant::now() + PROGRESS_EVERY;
        }
        is_due
    }

    fn line(&self) -> String {
        let Self { step, title, activity, .. } = self;
        let separator = if title.is_empty() || activity.is_empty() { "" } else { ": " };
        escape_line(&format!("{step}{title}{separator}{activity}")).chars().take(STATUS_WIDTH).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_named_step_is_shown_by_its_name() {
        let report =
            Report::new(Detail::Progress).with_titles("FROM a\n# Step: Compiling\nRUN make\nUSER app\n");
        let show = |kind: BuildLogKind, line, text: &str| {
            report.push(&BuildLogEntry { kind: kind.into(), line, text: text.to_owned(), time: 0 });
            report.status.lock().line()
        };
        assert_eq!(show(BuildLogKind::Step, 1, "[1/3] FROM a"), "[1/3] FROM a");
        assert_eq!(show(BuildLogKind::Step, 3, "[2/3] RUN make"), "[2/3] Compiling");
        assert_eq!(show(BuildLogKind::Output, 3, "cc main.c"), "[2/3] Compiling: cc main.c");
        assert_eq!(show(BuildLogKind::Step, 4, "[3/3] USER app"), "[3/3] storing the image");
        assert_eq!(report.into_log()[1], "[2/3] RUN make");
    }

    #[tokio::test(start_paused = true)]
    async fn only_slow_steps_are_printed_with_their_latest_output() {
        let mut status = Status::new();
        sleep(PROGRESS_AFTER).await;
        status.update(BuildLogKind::Step, "[2/5] RUN make");
        assert!(!status.take_due());
        assert_eq!(status.line(), "[2/5] RUN make");
        for delay in [PROGRESS_AFTER, PROGRESS_EVERY] {
            sleep(delay).await;
            status.update(BuildLogKind::Output, "  [50%] cc");
            status.update(BuildLogKind::Output, "  ");
            assert!(status.take_due());
            assert!(!status.take_due());
            assert_eq!(status.line(), "[2/5] [50%] cc");
        }
        status.update(BuildLogKind::Step, "[5/5] USER app");
        assert_eq!(status.line(), "[5/5] storing the image");
        status.update(BuildLogKind::Output, &"é\x07".repeat(STATUS_WIDTH));
        assert!(status.line().chars().count() == STATUS_WIDTH && !status.line().contains('\x07'));
    }
}
