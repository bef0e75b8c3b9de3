//! Google's archive of Code Jam and Kick Start gives every problem a tolerance, although the contests compared whole
//! numbers exactly.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::Read as _;

use anyhow::Result;
use regex::bytes::Regex;

use crate::problem::Test;

const READ_BYTES: u64 = 1 << 20;

/// Whether some answer has a number with a fraction or a negative exponent.
pub fn is_needed(tests: &[Test]) -> Result<bool> {
    let fraction = Regex::new(r"(?-u)[0-9](\.|[eE]-)[0-9]")?;
    for path in tests.iter().filter_map(|test| test.answer.as_ref()).collect::<BTreeSet<_>>() {
        let mut file = File::open(path)?;
        let mut text = Vec::new();
        while file.by_ref().take(READ_BYTES).read_to_end(&mut text)? > 0 {
            if fraction.is_match(&text) {
                return Ok(true);
            }
            // A number may continue in the next part.
            text.drain(..text.len().saturating_sub(3));
        }
    }
    Ok(false)
}
