//! I19: a command runs exactly once, loses and repeats no byte, and does not fail while its sandbox lives.

use std::collections::HashSet;

use crate::chaos::violation::{Breach, Invariant};

/// What a client saw of a command that logs its id, and then copies its input to its output.
#[derive(Clone, Debug)]
pub struct Echo {
    /// Unique in the campaign.
    pub id: String,
    /// All input, including what was not sent because of an error.
    pub input: Vec<u8>,
    /// The output that arrived.
    pub output: Vec<u8>,
    /// `None` if the command exited with code 0.
    pub error: Option<String>,
}

/// The commands of one client that have started.
#[derive(Debug, Default)]
pub struct Commands {
    started: HashSet<String>,
}

impl Commands {
    /// Judges a command that has ended. `logged` has a line for each start since the last call, also of earlier commands.
    /// `may_fail` excuses an error, but neither a second start nor wrong output.
    pub fn judge(&mut self, echo: &Echo, logged: &str, may_fail: bool) -> Result<(), Breach> {
        let Echo { id, input, output, error } = echo;
        let repeated: Vec<_> = logged.lines().filter(|id| !self.started.insert((*id).to_owned())).collect();
        let equal = input.iter().zip(output).take_while(|(sent, received)| sent == received).count();
        let what = match error {
            _ if !repeated.is_empty() => format!("{} started twice", repeated.join(", ")),
            _ if equal < output.len() || (error.is_none() && equal < input.len()) => {
                format!(
                    "{id} returned {} of {} bytes, which differ at byte {equal}",
                    output.len(),
                    input.len()
                )
            }
            None if !self.started.contains(id) => format!("{id} succeeded, but never started"),
            Some(error) if !may_fail => format!("{id} failed although its sandbox is running: {error}"),
            _ => return Ok(()),
        };
        Err(Breach::of(Invariant::Commands, format!("command {what}")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn echo(id: &str, output: &str, error: Option<&str>) -> Echo {
        Echo { id: id.into(), input: "abcd".into(), output: output.into(), error: error.map(Into::into) }
    }

    fn breach(echo: &Echo, logged: &str, may_fail: bool) -> String {
        Commands::default().judge(echo, logged, may_fail).unwrap_err().what
    }

    #[test]
    fn a_command_starts_exactly_once() {
        let (first, second) = (echo("1", "abcd", None), echo("2", "abcd", None));
        assert_eq!(breach(&first, "1\n1\n", false), "command 1 started twice");
        assert!(breach(&first, "", false).contains("never started"));
        let mut commands = Commands::default();
        commands.judge(&first, "1\n", false).unwrap();
        assert_eq!(commands.judge(&second, "1\n2\n", false).unwrap_err().what, "command 1 started twice");
    }

    #[test]
    fn lost_repeated_and_reordered_bytes_are_found() {
        for (output, at) in [("acd", 1), ("abc", 3), ("abbcd", 2), ("abcdd", 4), ("bacd", 0)] {
            assert!(breach(&echo("1", output, None), "1\n", false).ends_with(&format!("byte {at}")));
        }
    }

    #[test]
    fn the_end_of_a_sandbox_excuses_only_the_error() {
        let broken = echo("1", "ab", Some("EXEC_BROKEN"));
        assert!(breach(&broken, "1\n", false).contains("EXEC_BROKEN"));
        Commands::default().judge(&broken, "1\n", true).unwrap();
        Commands::default().judge(&echo("1", "", Some("NOT_RUNNING")), "", true).unwrap();
        assert!(breach(&broken, "1\n1\n", true).contains("twice"));
        assert!(breach(&echo("1", "ac", Some("EXEC_BROKEN")), "1\n", true).contains("differ"));
    }
}
