//! What was aimed for, held against what was found: also where it was missed.

use crate::findings::Findings;
use crate::page::row;

/// Which side of its bound a figure has to be on.
#[derive(Clone, Copy)]
enum Bound {
    AtLeast(f64),
    AtMost(f64),
}

use Bound::{AtLeast, AtMost};

struct Aim {
    what: &'static str,
    part: &'static str,
    figure: &'static str,
    bound: Bound,
    unit: &'static str,
}

const fn aim(
    what: &'static str,
    part: &'static str,
    figure: &'static str,
    bound: Bound,
    unit: &'static str,
) -> Aim {
    Aim { what, part, figure, bound, unit }
}

const AIMS: &[Aim] = &[
    aim("creates by 256 callers", "creates", "create/256/per_second", AtLeast(20_000.0), "/s"),
    aim("their p99", "creates", "create/256/p99_ms", AtMost(40.0), "ms"),
    aim("p50 of a create by 1 caller", "creates", "create/1/p50_ms", AtMost(0.9), "ms"),
    aim(
        "creates beside etcd's best transaction, 1 caller",
        "creates",
        "create/1/times/create",
        AtLeast(1.3),
        "times",
    ),
    aim("… 16 callers", "creates", "create/16/times/create", AtLeast(5.0), "times"),
    aim("… 64 callers", "creates", "create/64/times/create", AtLeast(8.0), "times"),
    aim("… 256 callers", "creates", "create/256/times/create", AtLeast(12.0), "times"),
    aim("p50 by 1 caller beside etcd's plain put", "creates", "create/1/p50_of/put", AtMost(1.0), "times"),
    aim(
        "creates beside an elected scheduler before etcd, 256 callers",
        "creates",
        "create/256/times/scheduler",
        AtLeast(5.0),
        "times",
    ),
    aim("creates through streams", "calls", "stream/4/per_second", AtLeast(50_000.0), "/s"),
    aim("sandboxes by batches of 64", "calls", "batch/16/per_second", AtLeast(100_000.0), "/s"),
    aim("whole lives by 256 callers", "calls", "cycle/256/per_second", AtLeast(8_000.0), "/s"),
    aim("linearizable reads by 256 callers", "calls", "get/256/per_second", AtLeast(28_000.0), "/s"),
    aim("… beside etcd's", "calls", "get/256/times/get", AtLeast(2.0), "times"),
    aim("… of followers only", "calls", "get, followers only/256/times/get", AtLeast(2.0), "times"),
    aim("events to 100 watchers beside etcd's", "watch", "watch/100/times/watch", AtLeast(2.0), "times"),
    aim("events to 1,000 watchers beside etcd's", "watch", "watch/1000/times/watch", AtLeast(2.0), "times"),
    aim(
        "p99 until 100 watchers are told, at 100 writes/s",
        "watch",
        "watch, 100 writes/s/100/p99_ms",
        AtMost(3.0),
        "ms",
    ),
    aim(
        "p50 without writes after a leader was killed",
        "leaders",
        "killed/Sandkeeper/p50_ms",
        AtMost(400.0),
        "ms",
    ),
    aim(
        "p50 of the longest write while it hands over",
        "leaders",
        "hands over/Sandkeeper/p50_ms",
        AtMost(25.0),
        "ms",
    ),
    aim("memory of each of a million sandboxes", "million", "memory/bytes_each", AtMost(1_024.0), "bytes"),
    aim(
        "creates beside them, as share of those without",
        "million",
        "creates/share_of_speed",
        AtLeast(1.0),
        "times",
    ),
    aim(
        "start with them beside etcd's with as many records",
        "million",
        "start/times_as_quick",
        AtLeast(10.0),
        "times",
    ),
    aim(
        "the leader's processor with 10,000 idle agents",
        "fleet",
        "leader/processor_percent",
        AtMost(15.0),
        "%",
    ),
    aim("p50 from a request to a process that runs", "starts", "Sandkeeper/p50_ms", AtMost(10.0), "ms"),
    aim("a decision with 10,000 agents", "placement", "placement/10000/micros", AtMost(10.0), "µs"),
];

/// The table of all of them.
pub fn table(all: &[Findings]) -> String {
    let mut text = row(&["", "aim", "found", ""]);
    text.push_str(&row(&["---", "---:", "---:", "---"]));
    for Aim { what, part, figure, bound, unit } in AIMS {
        let found = all.iter().find(|findings| findings.part == *part);
        let found = found.and_then(|findings| findings.figures.get(*figure)).copied();
        let (sign, bound, holds) = match *bound {
            AtLeast(bound) => ("≥", bound, found.map(|found| found >= bound)),
            AtMost(bound) => ("≤", bound, found.map(|found| found <= bound)),
        };
        let verdict = match holds {
            Some(true) => "reached",
            Some(false) => "**missed**",
            None => "not measured",
        };
        // Rounded, a near miss would look like its aim.
        let told =
            |found: f64| if short(found) == short(bound) { format!("{found:.3}") } else { short(found) };
        let found = found.map_or_else(String::new, |found| format!("{} {unit}", told(found)));
        text.push_str(&row(&[what, &format!("{sign} {} {unit}", short(bound)), &found, verdict]));
    }
    text
}

/// With as many digits as it is worth.
fn short(value: f64) -> String {
    match value.abs() {
        100.0.. => format!("{value:.0}"),
        10.0.. => format!("{value:.1}"),
        _ => format!("{value:.2}"),
    }
}
