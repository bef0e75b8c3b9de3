//! The environment variables that a client sends, and those that describe its connection.

use std::collections::BTreeMap;
use std::net::SocketAddr;

/// The most variables of one session, and the most bytes of their names and values. Like sshd, the gateway ignores
/// variables that it does not accept.
const MAX_VARIABLES: usize = 64;
const MAX_BYTES: usize = 16 * 1024;
/// The variables that reach the box, besides `LC_*`.
const PASSED: [&str; 7] = ["COLORTERM", "GIT_PROTOCOL", "LANG", "LANGUAGE", "NO_COLOR", "TERM", "TZ"];

/// The two ends of a connection.
#[derive(Clone, Copy)]
pub(in crate::ssh) struct Addresses {
    pub(in crate::ssh) remote: SocketAddr,
    pub(in crate::ssh) local: SocketAddr,
}

impl Addresses {
    /// The variables as sshd sets them.
    pub(super) fn variables(self) -> [(String, String); 2] {
        let words = |address: SocketAddr| format!("{} {}", address.ip().to_canonical(), address.port());
        let remote = words(self.remote);
        let local = words(self.local);
        [
            ("SSH_CLIENT".to_owned(), format!("{remote} {}", self.local.port())),
            ("SSH_CONNECTION".to_owned(), format!("{remote} {local}")),
        ]
    }
}

#[derive(Default)]
pub(super) struct Variables(BTreeMap<String, String>);

impl Variables {
    pub(super) fn set(&mut self, name: String, value: String) {
        let used: usize = self.0.iter().map(|(name, value)| name.len() + value.len()).sum();
        let fits = self.0.len() < MAX_VARIABLES && used + name.len() + value.len() <= MAX_BYTES;
        if fits && !name.contains(['=', '\0']) && !value.contains('\0') {
            self.0.insert(name, value);
        }
    }

    /// The variables that a command in the box gets.
    pub(super) fn passed(&self) -> BTreeMap<String, String> {
        let mut passed = self.0.clone();
        passed.retain(|name, _| name.starts_with("LC_") || PASSED.contains(&name.as_str()));
        passed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_listed_variables_within_the_limits_are_passed() {
        let mut variables = Variables::default();
        variables.set("LANG".into(), "x".repeat(MAX_BYTES));
        for name in ["LC_ALL", "LD_PRELOAD", "LC_A=B"] {
            variables.set(name.into(), "C".into());
        }
        assert_eq!(variables.passed(), BTreeMap::from([("LC_ALL".into(), "C".into())]));
        (0..2 * MAX_VARIABLES).for_each(|index| variables.set(format!("LC_{index}"), String::new()));
        assert_eq!(variables.0.len(), MAX_VARIABLES);
    }
}
