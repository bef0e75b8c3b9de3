//! Signals, by the numbers and names of Linux. Sandboxes use those, whatever system this program runs on.

/// The names of the signals from 1 on.
const NAMES: [&str; 31] = [
    "HUP", "INT", "QUIT", "ILL", "TRAP", "ABRT", "BUS", "FPE", "KILL", "USR1", "SEGV", "USR2", "PIPE",
    "ALRM", "TERM", "STKFLT", "CHLD", "CONT", "STOP", "TSTP", "TTIN", "TTOU", "URG", "XCPU", "XFSZ",
    "VTALRM", "PROF", "WINCH", "IO", "PWR", "SYS",
];

/// A signal that a command catches.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Signal {
    /// The terminal was closed.
    Hangup = 1,
    /// Ctrl-C.
    Interrupt = 2,
    Quit = 3,
    User1 = 10,
    User2 = 12,
    /// Ctrl-Break on Windows.
    Terminate = 15,
}

impl Signal {
    pub fn number(self) -> u8 {
        self as u8
    }
}

/// Such as `SIGTERM`.
pub fn name(number: i32) -> Option<String> {
    NAMES.iter().zip(1..).find(|(_, own)| *own == number).map(|(name, _)| format!("SIG{name}"))
}

/// The number for a name in any case, with or without `SIG`.
pub fn number(name: &str) -> Option<i32> {
    let name = name.to_ascii_uppercase();
    let bare = name.strip_prefix("SIG").unwrap_or(&name);
    NAMES.iter().zip(1..).find(|(own, _)| **own == bare).map(|(_, number)| number)
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;

    #[test]
    fn the_names_are_those_of_linux() {
        for signal in nix::sys::signal::Signal::iterator() {
            assert_eq!(name(signal as i32).as_deref(), Some(signal.as_str()));
            assert_eq!(number(&signal.as_str()[3..].to_lowercase()), Some(signal as i32));
        }
        assert_eq!(name(0).or(name(32)), None);
    }
}
