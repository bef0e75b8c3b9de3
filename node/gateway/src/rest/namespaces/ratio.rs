//! The JSON form of an overcommit ratio.

use std::ops::RangeInclusive;

use serde::{Deserialize, Serialize, Serializer};

/// The gRPC API counts a ratio in thousandths.
const ONE: u32 = 1000;
const RANGE: RangeInclusive<f64> = 1.0..=1000.0;

/// A limit divided by what a sandbox reserves of it. It has at most three decimals.
#[derive(Clone, Copy, Deserialize)]
#[serde(try_from = "f64")]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[cfg_attr(test, schema(value_type = f64, examples(1.5)))]
pub(super) struct Ratio(u32);

impl Ratio {
    /// A quota without a ratio reserves limits in full.
    pub(super) fn from_millis(millis: Option<u32>) -> Self {
        Self(millis.unwrap_or(ONE))
    }

    pub(super) fn millis(self) -> u32 {
        self.0
    }
}

impl TryFrom<f64> for Ratio {
    type Error = &'static str;

    fn try_from(ratio: f64) -> Result<Self, Self::Error> {
        let millis = ratio * f64::from(ONE);
        // Most decimals have no exact binary form.
        let is_whole = (millis - millis.round()).abs() < 1e-6;
        if !RANGE.contains(&ratio) || !is_whole {
            return Err("must be a number from 1 to 1000, with at most three decimals");
        }
        Ok(Self(millis.round() as u32))
    }
}

impl Serialize for Ratio {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        if self.0.is_multiple_of(ONE) {
            serializer.serialize_u32(self.0 / ONE)
        } else {
            serializer.serialize_f64(f64::from(self.0) / f64::from(ONE))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_ratio_keeps_its_decimals() {
        for (text, millis) in
            [("1", 1000), ("1.001", 1001), ("1.5", 1500), ("999.999", 999_999), ("1000", 1_000_000)]
        {
            let ratio: Ratio = serde_json::from_str(text).unwrap();
            assert_eq!(ratio.millis(), millis);
            assert_eq!(serde_json::to_string(&ratio).unwrap(), text);
        }
    }

    #[test]
    fn a_ratio_that_is_out_of_range_or_too_precise_is_rejected() {
        for text in ["0", "-2", "0.999", "1.0005", "1000.001", "1e30"] {
            let error = serde_json::from_str::<Ratio>(text).err().unwrap();
            assert!(error.to_string().contains("from 1 to 1000"), "{text}: {error}");
        }
    }
}
