//! The progress line on the terminal.

use std::time::Duration;

use indicatif::{ProgressBar, ProgressStyle};

/// The refresh interval.
const EVERY: Duration = Duration::from_millis(250);

/// A spinner with the elapsed time and the current step.
pub struct Progress(ProgressBar);

impl Progress {
    /// Shows the spinner for a part.
    pub fn start(part: &'static str) -> Self {
        let style = ProgressStyle::with_template("{spinner} {elapsed} {prefix}: {msg}")
            .expect("the template is a constant that is well-formed");
        let bar = ProgressBar::new_spinner().with_style(style).with_prefix(part);
        bar.enable_steady_tick(EVERY);
        Self(bar)
    }

    /// Shows the current step. Without a terminal, it prints a line for each.
    pub fn set_step(&self, what: impl Into<String>) {
        let what = what.into();
        if self.0.is_hidden() {
            eprintln!("{} after {} s: {what}", self.0.prefix(), self.0.elapsed().as_secs());
        }
        self.0.set_message(what);
    }

    /// Removes the spinner.
    pub fn finish(&self) {
        self.0.finish_and_clear();
    }
}
