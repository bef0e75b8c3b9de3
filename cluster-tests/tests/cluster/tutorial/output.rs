//! Compares output with the tutorial's sample, ignoring IDs, times and the wording of messages.

/// The table columns whose values are the same in every run.
const STABLE_COLUMNS: [&str; 7] = ["NAME", "NODE", "PHASE", "GEN", "SLOTS", "ALLOCATED", "FREE"];

/// Whether `actual` agrees with `shown` in all stable parts.
pub(super) fn matches(shown: &str, actual: &str) -> bool {
    let (shown, actual) = (stable_parts(shown), stable_parts(actual));
    // A sandbox may already be running when the response to its create is built.
    let agree =
        |(shown, actual): (&&str, &&str)| shown == actual || (*shown, *actual) == ("ALLOCATED", "RUNNING");
    shown.len() == actual.len() && shown.iter().zip(&actual).all(agree)
}

/// Of a table: its header and stable columns. Of an error: its code and reason, and the exit code. Otherwise: every line.
fn stable_parts(output: &str) -> Vec<&str> {
    let lines: Vec<_> = output.lines().collect();
    match lines[..] {
        [first, .., exit_code] if first.starts_with("error: ") => {
            vec![first.rsplit_once('(').map_or(first, |(_, reason)| reason), exit_code]
        }
        [header, ref rows @ ..] if header == header.to_uppercase() && cells(header).len() > 1 => {
            let mut parts = cells(header);
            let stable: Vec<_> = parts.iter().map(|column| STABLE_COLUMNS.contains(column)).collect();
            // A line with a single cell is a message below the table.
            for row in rows.iter().map(|row| cells(row)).filter(|row| row.len() > 1) {
                parts.extend(
                    row.into_iter().zip(&stable).filter(|(_, stable)| **stable).map(|(cell, _)| cell),
                );
            }
            parts
        }
        _ => lines,
    }
}

fn cells(line: &str) -> Vec<&str> {
    line.split("  ").map(str::trim).filter(|cell| !cell.is_empty()).collect()
}

#[test]
fn only_unstable_parts_may_differ() {
    let table = "NAME   PHASE     AGE\nweb    RUNNING   0s\nA message.";
    assert!(matches(table, "NAME  PHASE    AGE\nweb   RUNNING  12s\nOther words."));
    assert!(!matches(table, &table.replace("RUNNING", "FAILED")));
    assert!(!matches(table, &table.replace("AGE", "TIME")));
    assert!(!matches(table, "NAME   PHASE     AGE"));

    let error = "error: … (NOT_FOUND, AGENT_NOT_FOUND)\nexit code 1";
    assert!(matches(error, "error: no agent (yet) (NOT_FOUND, AGENT_NOT_FOUND)\nA hint.\nexit code 1"));
    assert!(!matches(error, &error.replace("AGENT", "SANDBOX")));
    assert!(!matches(error, &error.replace('1', "3")));

    assert!(!matches("hello", "goodbye"));
}
