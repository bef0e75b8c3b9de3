//! Quantiles of measurements.

/// Returns the nearest-rank quantile of sorted values, or 0 if there are none. `share` is between 0 and 1.
pub fn quantile(sorted: &[f64], share: f64) -> f64 {
    let rank = (sorted.len() as f64 * share).ceil() as usize;
    sorted.get(rank.clamp(1, sorted.len().max(1)) - 1).copied().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quantiles_are_not_interpolated() {
        let sorted: Vec<f64> = (1..=20).map(f64::from).collect();
        let found = [0.0, 0.5, 0.9, 1.0].map(|share| quantile(&sorted, share) as u32);
        assert_eq!(found, [1, 10, 18, 20]);
        assert!((quantile(&[7.0], 0.9) - 7.0).abs() < f64::EPSILON);
    }
}
