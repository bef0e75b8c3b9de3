//! I11, for the store: a checkpoint can be read while the state refers to it, and for the retention afterwards.

use std::time::Duration;

use crate::chaos::violation::{Breach, Invariant};

/// A checkpoint that could not be read.
#[derive(Clone, Debug)]
pub struct Loss {
    /// When the read had failed, since the campaign's start.
    pub seen_at: Duration,
    /// The error of the store.
    pub error: String,
}

/// Judges the loss of a checkpoint that was still referenced at `referenced_at`. Garbage collection measures the
/// retention by the wall clock, so the retention does not count if a clock was shifted during it.
///
/// # Errors
/// If the store had to keep the checkpoint.
pub fn kept(
    name: &str,
    loss: &Loss,
    referenced_at: Duration,
    retention: Duration,
    clock_shifted_until: Duration,
) -> Result<(), Breach> {
    let when = match loss.seen_at.checked_sub(referenced_at) {
        None => "while the state refers to it".to_owned(),
        Some(after) if after < retention && clock_shifted_until <= referenced_at => {
            format!("at most {after:.1?} after its last reference, with a retention of {retention:?}")
        }
        Some(_) => return Ok(()),
    };
    Err(Breach::of(Invariant::VolumeData, format!("a checkpoint is lost {when}: {name}: {}", loss.error)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_checkpoint_may_be_lost_only_after_the_retention() {
        let seconds = Duration::from_secs;
        let allowed = |seen_at, shifted_until| {
            let loss = Loss { seen_at: seconds(seen_at), error: "missing".into() };
            kept("c", &loss, seconds(10), seconds(6), seconds(shifted_until)).is_ok()
        };
        assert!(!allowed(9, 0), "it is referenced");
        assert!(!allowed(15, 0), "it is within the retention");
        assert!(allowed(16, 0));
        assert!(allowed(15, 11), "a shifted clock can shorten the retention");
        assert!(!allowed(9, 11), "no clock excuses the loss of a referenced checkpoint");
    }
}
