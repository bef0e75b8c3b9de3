//! The value of `--chmod`.

use serde::Serialize;

use crate::error::{Result, bail};

const MAX_BYTES: usize = 64;
const OPERATORS: [char; 3] = ['+', '-', '='];

/// An octal mode, or a symbolic one such as `u=rwX,go-w`.
#[derive(Clone, Debug, Serialize)]
pub struct Chmod(String);

impl Chmod {
    pub fn parse(text: &str) -> Result<Self> {
        if text.len() > MAX_BYTES || change(text, 0, false).is_none() {
            bail!("--chmod={text} is invalid; write it like 755 or u=rwX,go=rX");
        }
        Ok(Self(text.to_owned()))
    }

    /// The mode of the directories that a copy creates for its destination. Only an octal value sets it.
    pub fn destination_mode(&self) -> Option<u32> {
        u32::from_str_radix(&self.0, 8).ok().map(|mode| mode & 0o777)
    }

    pub fn apply(&self, mode: u32, is_dir: bool) -> u32 {
        change(&self.0, mode, is_dir).unwrap_or(mode)
    }
}

fn change(text: &str, mut mode: u32, is_dir: bool) -> Option<u32> {
    if text.starts_with(|c: char| c.is_ascii_digit()) {
        return u32::from_str_radix(text, 8).ok().filter(|mode| *mode <= 0o7777);
    }
    let search = if is_dir || mode & 0o111 != 0 { 0o111 } else { 0 };
    let bits = |letters: &str, known: &str, values: &[u32]| {
        letters.chars().try_fold(0, |all, letter| Some(all | values[known.find(letter)?]))
    };
    for clause in text.split(',') {
        let (who, actions) = clause.split_at(clause.find(OPERATORS)?);
        let who = bits(if who.is_empty() { "a" } else { who }, "ugoa", &[0o4700, 0o2070, 0o0007, 0o7777])?;
        for (operator, letters) in actions.matches(OPERATORS).zip(actions.split(OPERATORS).skip(1)) {
            let [u, g, o] = [6, 3, 0].map(|shift| ((mode >> shift) & 7) * 0o111);
            let what =
                who & bits(letters, "rwxXstugo", &[0o444, 0o222, 0o111, search, 0o6000, 0o1000, u, g, o])?;
            mode = match operator {
                "+" => mode | what,
                "-" => mode & !what,
                _ => (mode & !who) | what,
            };
        }
    }
    Some(mode)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn modes_change_as_with_chmod() {
        for (text, before, is_dir, after) in [
            ("4755", 0o600, false, 0o4755),
            ("+x", 0o644, false, 0o755),
            ("u=rwX,go=rX", 0o600, false, 0o644),
            ("u=rwX,go=rX", 0o600, true, 0o755),
            ("g=u,o-r", 0o744, false, 0o770),
        ] {
            assert_eq!(Chmod::parse(text).unwrap().apply(before, is_dir), after, "{text}");
        }
        for text in ["888", "17777", "rwx", "z+x", "u+é"] {
            assert!(Chmod::parse(text).is_err(), "{text}");
        }
    }
}
