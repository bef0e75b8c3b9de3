//! Fuzz targets that mutate valid samples. See docs/develop/testing/fuzzing.md.
//!
//! A decoder must return a value or an error for any bytes, and never panic.

use std::cell::Cell;
use std::io::{self, Write as _};
use std::time::Duration;

pub use bolero;

/// How long a target runs, unless `BOLERO_RANDOM_TEST_TIME_MS` is set.
pub const TIME: Duration = Duration::from_secs(1);
/// More than a target ever reaches, so that the time ends it.
pub const ITERATIONS: usize = 1 << 40;
/// The size of the random input from which a [`Damage`] is drawn.
pub const INPUT_BYTES: usize = 512;

/// Which sample to use, which bytes to change, where to truncate it, and bytes that may replace all of it.
pub type Damage = (u8, Vec<(u16, u8)>, Option<u16>, Vec<u8>);

/// Applies `damage` to one of the samples.
pub fn damaged(samples: &[Vec<u8>], (which, changes, cut, instead): &Damage) -> Vec<u8> {
    if which % 8 == 7 {
        return instead.clone();
    }
    let mut bytes = samples[usize::from(which / 8) % samples.len()].clone();
    if bytes.is_empty() {
        return instead.clone();
    }
    // Headers are at the start of a long sample, so that part gets half of the changes.
    let window = bytes.len().min(if which % 2 == 0 { 96 } else { usize::from(u16::MAX) });
    for (at, value) in changes.iter().take(1 + usize::from(which % 4)) {
        bytes[usize::from(*at) % window] = *value;
    }
    if let Some(cut) = cut.filter(|_| which % 3 == 0) {
        bytes.truncate(usize::from(cut) % (bytes.len() + 1));
    }
    bytes
}

/// Text that parsers tend to mishandle, separated by `|`.
const AWKWARD: &str = "é|İ|\u{a0}|\u{2028}|\u{feff}|\u{1f600}|\0|\r|\n|\t| |\\|\"|'|..|-|0|255|65536|4294967296|\
    9223372036854775807|18446744073709551615|1e999|NaN";

/// Like [`damaged`], but inserts, deletes and repeats characters, and copies them between samples.
pub fn edited(samples: &[String], (which, changes, _, choices): &Damage) -> String {
    let mut text = samples[usize::from(which / 4) % samples.len()].clone();
    let mut choices = choices.iter().map(|byte| usize::from(*byte)).cycle();
    let mut below = |limit: usize| choices.by_ref().take(2).fold(0, |all, byte| all * 256 + byte) % limit;
    let span =
        |text: &str, start, length| text.floor_char_boundary(start)..text.floor_char_boundary(start + length);
    for (at, how) in changes.iter().take(1 + usize::from(which % 4)) {
        let length = if how % 2 == 0 { 0 } else { 1 + below(6) };
        let old = span(&text, usize::from(*at) % (text.len() + 1), length);
        let new = match how / 2 % 4 {
            0 => char::from(below(128) as u8).to_string(),
            1 => AWKWARD.split('|').cycle().nth(below(256)).unwrap_or_default().to_owned(),
            2 => text[old.clone()].repeat([0, 0, 2, 300][below(4)]),
            _ => {
                let other = &samples[below(samples.len())];
                other[span(other, below(other.len() + 1), 1 + below(16))].to_owned()
            }
        };
        text.replace_range(old, &new);
    }
    text
}

/// Recomputes the checksum of every block that looks like a tar header, so that a changed header is read.
pub fn with_tar_checksums(stream: &[u8]) -> Vec<u8> {
    let mut stream = stream.to_vec();
    for block in stream.as_chunks_mut::<512>().0.iter_mut().filter(|block| block[257..].starts_with(b"ustar"))
    {
        block[148..156].fill(b' ');
        let sum: u32 = block.iter().copied().map(u32::from).sum();
        block[148..156].copy_from_slice(format!("{sum:07o}\0").as_bytes());
    }
    stream
}

/// Counts a target's executions, and prints the counts when it is dropped.
pub struct Count {
    name: &'static str,
    all: Cell<u64>,
    decoded: Cell<u64>,
}

impl Count {
    /// Starts at zero.
    pub fn new(name: &'static str) -> Self {
        Self { name, all: Cell::new(0), decoded: Cell::new(0) }
    }

    /// Counts one execution, and whether its input was valid.
    pub fn one(&self, decoded: bool) {
        self.all.set(self.all.get() + 1);
        self.decoded.set(self.decoded.get() + u64::from(decoded));
    }
}

impl Drop for Count {
    fn drop(&mut self) {
        let (all, decoded) = (self.all.get(), self.decoded.get());
        let _ = writeln!(io::stdout(), "{}: {all} executions, {decoded} decoded", self.name);
    }
}

/// Runs `$target` on damaged `$samples`. It takes bytes and returns whether they were valid. At least one sample must be
/// valid, or the target would test only the decoder's first check.
#[macro_export]
macro_rules! fuzz {
    ($name:literal, $samples:expr, $target:expr) => {
        $crate::fuzz!($name, $samples, $target, any, damaged)
    };
    ($name:literal, $samples:expr, $target:expr, $valid:ident, $mutate:ident) => {{
        let (samples, count, target) = ($samples, $crate::Count::new($name), $target);
        assert!(samples.iter().$valid(|sample| target(sample)), "{}: too few samples are valid", $name);
        let run = std::panic::AssertUnwindSafe((&samples, &count, &target));
        $crate::bolero::check!()
            .with_type::<$crate::Damage>()
            .with_test_time($crate::TIME)
            .with_iterations($crate::ITERATIONS)
            .with_max_len($crate::INPUT_BYTES)
            .for_each(move |damage: &$crate::Damage| {
                let std::panic::AssertUnwindSafe((samples, count, target)) = &run;
                count.one(target(&$crate::$mutate(&samples[..], damage)));
            });
    }};
}

/// Like [`fuzz!`], for an array of texts and a `$target` that takes text. Every sample must be valid.
#[macro_export]
macro_rules! fuzz_text {
    ($name:literal, $samples:expr, $target:expr) => {
        $crate::fuzz!($name, $samples.map(String::from), $target, all, edited)
    };
}
