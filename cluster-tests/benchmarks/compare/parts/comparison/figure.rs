//! The results of the comparison, for its table and its chart.

use sandkeeper_load::median;

/// The compared systems. The values of a [`Figure`] are in this order.
pub const SYSTEMS: [&str; 4] = ["Sandkeeper", "etcd", "Scheduler on etcd", "Nomad"];

/// One measurement of all systems.
pub struct Figure {
    /// What was measured, with its unit.
    pub title: String,
    /// Whether a higher value is better.
    pub higher_is_better: bool,
    /// The result of each of [`SYSTEMS`], if it was measured.
    pub values: [Option<Value>; 4],
    /// Sandkeeper's result with plain calls, if the one in `values` is for multiplexed writes.
    pub plain_calls: Option<Value>,
}

/// The median and the range of some samples.
#[derive(Clone, Copy)]
pub struct Value {
    /// The median.
    pub median: f64,
    /// The lowest and the highest sample, if there are several.
    pub range: Option<(f64, f64)>,
}

impl Value {
    /// `None` without samples.
    pub fn of(mut samples: Vec<f64>) -> Option<Self> {
        samples.sort_by(f64::total_cmp);
        let range = (*samples.first()?, *samples.last()?);
        Some(Self { median: median(&samples), range: (samples.len() > 1).then_some(range) })
    }
}

impl Figure {
    /// The cells of its table rows.
    pub fn rows(&self) -> Vec<Vec<String>> {
        let cell = |value: &Option<Value>| match *value {
            Some(Value { median, range: Some((low, high)) }) => {
                format!("{} ({}–{})", number(median), number(low), number(high))
            }
            Some(Value { median, range: None }) => number(median),
            None => String::new(),
        };
        let row = |suffix: &str, values: [Option<Value>; 4]| -> Vec<String> {
            std::iter::once(format!("{}{suffix}", self.title)).chain(values.iter().map(cell)).collect()
        };
        let [ours, etcd, scheduler, nomad] = self.values;
        match self.plain_calls {
            None => vec![row("", self.values)],
            plain => vec![
                row(": multiplexed", [ours, None, None, None]),
                row(": plain calls", [plain, etcd, scheduler, nomad]),
            ],
        }
    }
}

/// Formats a number with two decimals below 10, and otherwise as an integer with thousands separators.
pub fn number(value: f64) -> String {
    if value < 10.0 {
        return format!("{value:.2}");
    }
    let mut text = format!("{value:.0}");
    for position in (1..text.len()).rev().skip(2).step_by(3) {
        text.insert(position, ',');
    }
    text
}

#[cfg(test)]
mod tests {
    use super::number;

    #[test]
    fn numbers_are_rounded_and_grouped() {
        assert_eq!(
            [2.5, 65.7, 999.6, 36_141.0, 1e6].map(number),
            ["2.50", "66", "1,000", "36,141", "1,000,000"]
        );
    }
}
