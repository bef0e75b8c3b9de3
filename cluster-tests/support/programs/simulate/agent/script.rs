//! The model of a command. It knows `sleep SECONDS`, `echo TEXT`, `exit CODE` and `trap '' TERM`, alone or separated by
//! semicolons after `sh -c`. Any other statement runs until it is killed.

use std::time::Duration;

#[derive(Default)]
pub(super) struct Script {
    duration: Duration,
    is_endless: bool,
    exit_code: i32,
    pub(super) stdout: String,
    pub(super) ignores_sigterm: bool,
}

impl Script {
    pub(super) fn parse(command: &[String]) -> Self {
        let text = match command {
            [_, flag, text] if flag == "-c" => text.clone(),
            words => words.join(" "),
        };
        let mut script = Self::default();
        script.is_endless = script.interpret(&text).is_none();
        script
    }

    /// `None`: it has reached an unknown statement.
    fn interpret(&mut self, text: &str) -> Option<()> {
        for statement in text.split(';') {
            match statement.trim().split_once(' ')? {
                ("sleep", seconds) => {
                    self.duration += Duration::try_from_secs_f64(seconds.parse().ok()?).ok()?
                }
                ("echo", line) => self.stdout.extend([line, "\n"]),
                ("trap", "'' TERM") => self.ignores_sigterm = true,
                ("exit", code) => {
                    self.exit_code = code.parse().ok()?;
                    break;
                }
                _ => return None,
            }
        }
        Some(())
    }

    /// Returns the exit code.
    pub(super) async fn run(&self) -> i32 {
        if self.is_endless {
            return std::future::pending().await;
        }
        tokio::time::sleep(self.duration).await;
        self.exit_code
    }
}
