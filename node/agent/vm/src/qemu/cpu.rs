//! The CPU that a guest sees. A level is the same on every host, so that saved memory can move.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// What x86-64-v3 adds, and `xsaveopt`, without which Linux hangs under TCG when it enables XSAVE. QEMU and
/// `/proc/cpuinfo` use the same names.
const V3_FLAGS: [&str; 10] =
    ["avx", "avx2", "bmi1", "bmi2", "f16c", "fma", "abm", "movbe", "xsave", "xsaveopt"];

/// An x86-64 microarchitecture level. Each also has the instructions for AES and random numbers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum CpuLevel {
    /// Up to SSE 4.2.
    #[default]
    V2,
    /// Adds AVX2, BMI2 and FMA.
    V3,
}

impl CpuLevel {
    pub(super) const ALL: [Self; 2] = [Self::V2, Self::V3];

    /// The highest level of a CPU with these flags in `/proc/cpuinfo`.
    pub(super) fn of_host(flags: &str) -> Self {
        let has = |wanted: &&str| flags.split_whitespace().any(|flag| flag == *wanted);
        if V3_FLAGS.iter().all(has) { Self::V3 } else { Self::V2 }
    }

    /// The value of QEMU's `-cpu`. Saved memory depends on it, so a released level must never change. `enforce` makes
    /// QEMU fail on a host that lacks a flag.
    pub(super) fn model(self) -> String {
        let added = match self {
            Self::V2 => String::new(),
            Self::V3 => V3_FLAGS.join("=on,") + "=on,",
        };
        format!(
            "qemu64,svm=off,ssse3=on,sse4.1=on,sse4.2=on,popcnt=on,aes=on,pclmulqdq=on,rdrand=on,{added}enforce=on"
        )
    }
}

impl fmt::Display for CpuLevel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::V2 => "x86-64-v2",
            Self::V3 => "x86-64-v3",
        })
    }
}

impl FromStr for CpuLevel {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let found = Self::ALL.into_iter().find(|level| level.to_string() == text);
        found.ok_or_else(|| "expected x86-64-v2 or x86-64-v3".to_owned())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_host_has_a_level_only_with_all_of_its_flags() {
        assert_eq!(CpuLevel::of_host("fma movbe xsave avx f16c abm bmi1 avx2 bmi2 xsaveopt"), CpuLevel::V3);
        assert_eq!(CpuLevel::of_host("fpu fma movbe xsaveopt avx f16c abm bmi1 avx2 bmi2"), CpuLevel::V2);
    }

    #[test]
    fn the_released_model_is_unchanged() {
        assert_eq!(
            CpuLevel::V2.model(),
            "qemu64,svm=off,ssse3=on,sse4.1=on,sse4.2=on,popcnt=on,aes=on,pclmulqdq=on,rdrand=on,enforce=on"
        );
    }
}
