//! Sandboxes that log when they run, by the boot clock, which libfaketime does not affect.

use std::collections::BTreeMap;

use nix::time::{ClockId, clock_gettime};

/// Appends a line every 50 ms: a random name for this run, its working directory, and the time since boot. The script
/// waits with `read -t`, because starting `sleep` that often would use a fifth of the machine.
const SCRIPT: &str = "trap '' TERM; read life < /proc/sys/kernel/random/uuid; exec {silence}<> <(:); \
                      while read up idle < /proc/uptime; do echo $life@$PWD $up >> \"$LIVENESS_LOG\"; \
                      read -t 0.05 -u $silence; done";

/// The command of a sandbox that writes a liveness log. The variable `LIVENESS_LOG` names the file.
pub fn command() -> Vec<String> {
    ["bash", "-c", SCRIPT].map(str::to_owned).into()
}

/// One run of a sandbox.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Life {
    /// Its random name.
    pub name: String,
    /// Its working directory.
    pub place: String,
    /// Its first timestamp, in hundredths of a second since boot.
    pub first: u64,
    /// Its last timestamp.
    pub last: u64,
}

/// The current time, in the unit of the logs.
pub fn now() -> u64 {
    let since_boot = clock_gettime(ClockId::CLOCK_BOOTTIME).expect("Linux has this clock");
    let (seconds, nanos) = (since_boot.tv_sec().cast_unsigned(), since_boot.tv_nsec().cast_unsigned());
    seconds * 100 + nanos / 10_000_000
}

/// Parses a log into runs, ordered by their start.
pub fn lives(liveness_log: &str) -> Vec<Life> {
    let mut lives = BTreeMap::<&str, (u64, u64)>::new();
    for line in liveness_log.lines() {
        let Some((life, moment)) = line.split_once(' ') else { continue };
        let Ok(moment) = moment.replace('.', "").parse::<u64>() else { continue };
        let (first, last) = lives.entry(life).or_insert((moment, moment));
        (*first, *last) = ((*first).min(moment), (*last).max(moment));
    }
    let life = |(life, (first, last)): (&str, (u64, u64))| {
        let (name, place) = life.split_once('@').unwrap_or((life, ""));
        Life { name: name.to_owned(), place: place.to_owned(), first, last }
    };
    let mut lives: Vec<_> = lives.into_iter().map(life).collect();
    lives.sort_by_key(|life| (life.first, life.last));
    lives
}

/// Returns the overlaps between runs, each as the end of the earlier run and the start of the later one.
pub fn overlaps(lives: &[Life]) -> Vec<(u64, u64)> {
    let mut overlaps = Vec::new();
    let mut latest = 0;
    for life in lives {
        if life.first <= latest {
            overlaps.push((latest, life.first));
        }
        latest = latest.max(life.last);
    }
    overlaps
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overlapping_runs_are_found() {
        let liveness_log = "a@/x 1.00\na@/x 1.02\nb@/y 3.50\nb@/y 3.60\na@/x 1.04\ntorn";
        let found = lives(liveness_log);
        let times: Vec<_> = found.iter().map(|life| (life.first, life.last)).collect();
        assert_eq!(times, [(100, 104), (350, 360)]);
        assert_eq!((found[1].name.as_str(), found[1].place.as_str()), ("b", "/y"));
        assert!(overlaps(&found).is_empty());
        let life = |first, last| Life { name: String::new(), place: String::new(), first, last };
        let found = overlaps(&[life(100, 500), life(200, 250), life(400, 600), life(700, 800)]);
        assert_eq!(found, [(500, 200), (500, 400)]);
    }
}
