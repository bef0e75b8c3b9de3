//! Human-readable formatting of values.

use std::collections::BTreeMap;
use std::time::Duration;

use jiff::Timestamp;
use sandkeeper_client::v1;
use sandkeeper_vocabulary::nanos::{MILLISECOND, MINUTE, SECOND};

/// The placeholder for an empty table cell.
pub const NONE: &str = "-";

/// A duration in at most two units, as `kubectl` writes ages: `850ms`, `12s`, `3m12s`, `2h5m`, `3d4h`.
pub fn duration(duration: Duration) -> String {
    let seconds = duration.as_secs();
    let two = |big: u64, big_unit: char, small: u64, small_unit: char| match small {
        0 => format!("{big}{big_unit}"),
        small => format!("{big}{big_unit}{small}{small_unit}"),
    };
    match seconds {
        0 => format!("{}ms", duration.as_millis()),
        1..60 => format!("{seconds}s"),
        60..3600 => two(seconds / 60, 'm', seconds % 60, 's'),
        3600..86_400 => two(seconds / 3600, 'h', seconds / 60 % 60, 'm'),
        _ => two(seconds / 86_400, 'd', seconds / 3600 % 24, 'h'),
    }
}

/// A short duration with high precision: `850 µs`, `12.3 ms`, `1.24 s`.
pub fn stopwatch(duration: Duration) -> String {
    let seconds = duration.as_secs_f64();
    match seconds {
        seconds if seconds < 0.001 => format!("{:.0} µs", seconds * 1e6),
        seconds if seconds < 0.1 => format!("{:.1} ms", seconds * 1e3),
        seconds if seconds < 1.0 => format!("{:.0} ms", seconds * 1e3),
        seconds => format!("{seconds:.2} s"),
    }
}

/// The age of a timestamp in Unix nanoseconds, where 0 means never.
pub fn age(nanos: i64, now: i64) -> String {
    if nanos == 0 {
        return NONE.to_owned();
    }
    let seconds = now.saturating_sub(nanos).max(0) / SECOND;
    duration_or_zero(seconds)
}

/// The time until a timestamp in Unix nanoseconds, where 0 means never.
pub fn until(nanos: i64, now: i64) -> String {
    match nanos {
        0 => "never".to_owned(),
        nanos if nanos <= now => "over".to_owned(),
        nanos => format!("in {}", duration_or_zero((nanos - now) / SECOND)),
    }
}

fn duration_or_zero(seconds: i64) -> String {
    if seconds == 0 { "0s".to_owned() } else { duration(Duration::from_secs(seconds.unsigned_abs())) }
}

/// A timestamp in Unix nanoseconds, as UTC with millisecond precision.
pub fn moment(nanos: i64) -> String {
    Timestamp::from_nanosecond(i128::from(nanos))
        .map_or_else(|_| format!("{nanos}ns"), |time| time.strftime("%Y-%m-%d %H:%M:%S%.3fZ").to_string())
}

/// A timestamp with its age: `2023-11-14 22:13:20.123Z (3m12s ago)`.
pub fn moment_and_age(nanos: i64, now: i64) -> String {
    format!("{} ({} ago)", moment(nanos), age(nanos, now))
}

/// How far a clock is ahead, or behind: `+43.0ms`, `-3m12s`.
pub fn skew(seconds: f64) -> String {
    // The cast saturates if the value is out of range.
    let ahead = delta((seconds.abs() * 1e9) as i64);
    if seconds < 0.0 { ahead.replacen('+', "-", 1) } else { ahead }
}

/// The time between two events, in the unit in which it is at least 1: `+12µs`, `+43.0ms`, `+1.250s`, `+3m12s`.
pub fn delta(nanos: i64) -> String {
    let nanos = nanos.max(0);
    match nanos {
        // This includes events of one log entry, which are 1 ns apart.
        0..MILLISECOND => format!("+{}µs", nanos / 1000),
        MILLISECOND..SECOND => format!("+{:.1}ms", nanos as f64 / 1e6),
        SECOND..MINUTE => format!("+{:.3}s", nanos as f64 / 1e9),
        _ => format!("+{}", duration_or_zero(nanos / SECOND)),
    }
}

/// Thousandths of a CPU as CPUs: `0.5`, `2`.
pub fn cpu(millis: u64) -> String {
    thousandths(millis)
}

/// An overcommit ratio in thousandths: `1.5`, `20`.
pub fn ratio(millis: u32) -> String {
    thousandths(millis.into())
}

fn thousandths(millis: u64) -> String {
    let text = format!("{}.{:03}", millis / 1000, millis % 1000);
    text.trim_end_matches('0').trim_end_matches('.').to_owned()
}

/// Bytes in the largest binary unit that leaves a number of at least 1: `64MiB`, `1.5GiB`.
pub fn bytes(bytes: u64) -> String {
    const UNITS: [&str; 5] = ["B", "KiB", "MiB", "GiB", "TiB"];
    // Each unit covers ten bits.
    let unit = UNITS.len().min((63 - bytes.max(1).leading_zeros() as usize) / 10 + 1) - 1;
    let value = bytes as f64 / (1_u64 << (10 * unit)) as f64;
    if value.fract() == 0.0 {
        format!("{value:.0}{}", UNITS[unit])
    } else {
        format!("{value:.1}{}", UNITS[unit])
    }
}

/// The amounts that are set and not 0: `0.05 CPU, 512MiB`.
pub fn resources(resources: v1::Resources) -> String {
    let positive = |amount: Option<i64>| u64::try_from(amount?).ok().filter(|amount| *amount > 0);
    let cpus = positive(resources.cpu_millis).map(|millis| format!("{} CPU", cpu(millis)));
    let memory = positive(resources.memory_bytes).map(bytes);
    cpus.into_iter().chain(memory).collect::<Vec<_>>().join(", ")
}

/// The phase without its API prefix. A sandbox that exited on its own is FAILED in the API, and is shown with its exit
/// code.
pub fn phase(sandbox: &v1::Sandbox) -> String {
    match (sandbox.phase(), sandbox.exit_code) {
        (v1::Phase::Failed, Some(code)) => format!("EXITED({code})"),
        _ if sandbox.suspension() == v1::Suspension::Saving => "SUSPENDED(saving)".to_owned(),
        _ if sandbox.suspension() == v1::Suspension::Saved => "SUSPENDED(saved)".to_owned(),
        _ if sandbox.cause() == v1::SandboxCause::SaveFailed => "SUSPENDED(unsaved)".to_owned(),
        (phase, _) => phase.as_str_name().trim_start_matches("PHASE_").to_owned(),
    }
}

/// The type of an event in words: `sandbox created`.
pub fn event_type(event: &v1::Event) -> String {
    event.r#type().as_str_name().trim_start_matches("EVENT_TYPE_").to_lowercase().replace('_', " ")
}

/// How long ago a time was, such as `3h ago`. [`NONE`] for 0.
pub fn ago(nanos: i64, now: i64) -> String {
    if nanos == 0 { NONE.to_owned() } else { format!("{} ago", age(nanos, now)) }
}

/// An owner by its name, or else by its ID. Empty for none.
pub fn owner(owner: Option<&v1::Owner>) -> String {
    owner.map_or_default(|owner| if owner.name.is_empty() { &owner.id } else { &owner.name }.clone())
}

/// An owner with its name and its ID. Empty for none.
pub fn owner_in_full(owner: Option<&v1::Owner>) -> String {
    match owner {
        Some(v1::Owner { id, name }) if !name.is_empty() => format!("{name} ({id})"),
        _ => self::owner(owner),
    }
}

/// `-` for an empty text.
pub fn or_none(text: &str) -> String {
    if text.is_empty() { NONE.to_owned() } else { text.to_owned() }
}

/// `-` for 0.
pub fn number_or_none(number: u64) -> String {
    if number == 0 { NONE.to_owned() } else { number.to_string() }
}

/// `a=1,b=2`, or `-`.
pub fn pairs(pairs: &BTreeMap<String, String>) -> String {
    let all: Vec<_> = pairs.iter().map(|(key, value)| format!("{key}={value}")).collect();
    or_none(&all.join(","))
}

/// The first characters of a digest: enough to compare by eye.
pub fn short(digest: &str) -> String {
    or_none(&digest.chars().take(16).collect::<String>())
}

/// `1 agent` or `2 agents`.
pub fn count(number: usize, thing: &str) -> String {
    if number == 1 { format!("1 {thing}") } else { format!("{number} {thing}s") }
}

#[cfg(test)]
mod tests {
    use super::phase as phase_of;
    use super::*;

    #[test]
    fn durations_and_ages() {
        let texts =
            [0, 12, 60, 192, 7500, 7200, 273_600].map(|seconds| duration(Duration::from_secs(seconds)));
        assert_eq!(texts, ["0ms", "12s", "1m", "3m12s", "2h5m", "2h", "3d4h"]);
        assert_eq!(age(0, 5), "-");
        assert_eq!(age(2_000_000_000, 1_000_000_000), "0s", "clocks may differ");
        assert_eq!(age(1, 90_000_000_001), "1m30s");
        assert_eq!((until(0, 5).as_str(), until(4, 5).as_str()), ("never", "over"));
        assert_eq!(until(61_000_000_000, 0), "in 1m1s");
        let deltas = [1, 400_000, 43_000_000, 237_000_000, 1_250_000_000, 192_000_000_000].map(delta);
        assert_eq!(deltas, ["+0µs", "+400µs", "+43.0ms", "+237.0ms", "+1.250s", "+3m12s"]);
    }

    #[test]
    fn amounts() {
        assert_eq!([0, 500, 2000, 1250].map(cpu), ["0", "0.5", "2", "1.25"]);
        assert_eq!(
            [0, 1, 1023, 64 << 20, 3 << 29, 1 << 60].map(bytes),
            ["0B", "1B", "1023B", "64MiB", "1.5GiB", "1048576TiB"]
        );
    }

    #[test]
    fn an_exited_sandbox_shows_its_exit_code() {
        let ended = |phase: v1::Phase, exit_code| {
            phase_of(&v1::Sandbox { phase: phase.into(), exit_code, ..v1::Sandbox::default() })
        };
        assert_eq!(ended(v1::Phase::Failed, Some(0)), "EXITED(0)");
        assert_eq!(ended(v1::Phase::Failed, None), "FAILED", "it was never started");
        assert_eq!(ended(v1::Phase::Terminating, Some(0)), "TERMINATING");
    }

    #[test]
    fn timestamps_are_utc() {
        assert_eq!(moment(1_700_000_000_123_456_789), "2023-11-14 22:13:20.123Z");
    }
}
