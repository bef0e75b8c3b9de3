//! The key sequence that detaches from a terminal.

use std::str::FromStr;

use sandkeeper_cli_base::parse::ParseError;

/// Finds the sequence in what the user types.
#[derive(Clone, Debug)]
pub struct DetachKeys {
    /// Never empty.
    sequence: Vec<u8>,
    /// The keys that were held back because they may begin the sequence.
    held: Vec<u8>,
}

/// Reads keys as Docker does: `ctrl-p,ctrl-q`.
impl FromStr for DetachKeys {
    type Err = ParseError;

    fn from_str(text: &str) -> Result<Self, ParseError> {
        let key = |key: &str| match (key.as_bytes(), key.to_ascii_uppercase().as_bytes()) {
            (&[plain], _) => Ok(plain),
            (_, &[b'C', b'T', b'R', b'L', b'-', letter @ b'@'..=b'_']) => Ok(letter - b'@'),
            _ => Err(format!("`{key}` is not a key; use characters or ctrl-KEY, as in ctrl-p,ctrl-q")),
        };
        Ok(Self { sequence: text.split(',').map(key).collect::<Result<_, _>>()?, held: Vec::new() })
    }
}

/// The result of scanning typed input for the detach sequence.
#[derive(Debug, PartialEq, Eq)]
pub struct Filtered {
    /// The keys for the process.
    pub forward: Vec<u8>,
    /// Whether the sequence has followed them.
    pub detaches: bool,
}

impl DetachKeys {
    /// Takes the next keys, and holds back those that may begin the sequence.
    pub fn filter(&mut self, typed: &[u8]) -> Filtered {
        let mut forward = Vec::with_capacity(typed.len());
        for key in typed {
            self.held.push(*key);
            while !self.sequence.starts_with(&self.held) {
                forward.push(self.held.remove(0));
            }
            if self.held == self.sequence {
                return Filtered { forward, detaches: true };
            }
        }
        Filtered { forward, detaches: false }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_whole_sequence_detaches() {
        let mut keys: DetachKeys = "ctrl-p,CTRL-Q".parse().unwrap();
        assert_eq!(keys.filter(b"a\x11\x10"), Filtered { forward: b"a\x11".to_vec(), detaches: false });
        assert_eq!(keys.filter(b"b\x10\x10"), Filtered { forward: b"\x10b\x10".to_vec(), detaches: false });
        assert_eq!(keys.filter(b"\x11c"), Filtered { forward: Vec::new(), detaches: true });
        assert_eq!("ctrl-],q".parse::<DetachKeys>().unwrap().sequence, b"\x1dq");
        for text in ["", "a,", "ctrl-", "ctrl-1", "alt-a", "ü"] {
            assert!(text.parse::<DetachKeys>().is_err(), "{text}");
        }
    }
}
