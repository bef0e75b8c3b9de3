//! Usage as a table and as CSV.

use jiff::Timestamp;
use sandkeeper_cli_base::{human, output};
use sandkeeper_client::v1;

const GIB: f64 = 1024.0 * 1024.0 * 1024.0;
const MONTHS: &str = "january february march april may june july august september october november december";

/// A sentence that states the period of a report.
pub fn coverage(usage: &v1::GetUsageResponse) -> String {
    if usage.since >= usage.until {
        return "The cluster has no usage records for that period.".to_owned();
    }
    let subject = if usage.records.is_empty() { "No usage" } else { "Usage" };
    format!("{subject} from {} to {}.", time(usage.since), time(usage.until))
}

/// A row for each record, and the period below them.
pub fn table(usage: &v1::GetUsageResponse, with_start: bool) -> String {
    if usage.records.is_empty() {
        return coverage(usage);
    }
    let mut header = vec!["NAMESPACE"];
    header.extend(with_start.then_some("START"));
    header.extend(["SANDBOX HOURS", "CPU HOURS", "MEMORY GIB-HOURS", "STORAGE GIB-HOURS"]);
    header.extend(usage.records.iter().any(|record| record.owner.is_some()).then_some("OWNER"));
    let amount =
        |hours: f64| if hours > 0.0 && hours < 0.001 { "<0.001".to_owned() } else { format!("{hours:.3}") };
    let row = |record: &v1::UsageRecord| {
        let mut row = vec![record.namespace.clone()];
        row.extend(with_start.then(|| time(record.start_time)));
        row.extend(hours(record).map(amount));
        row.extend(record.owner.as_ref().map(|owner| human::owner(Some(owner))));
        row
    };
    format!("{}\n\n{}", output::table(&header, usage.records.iter().map(row)), coverage(usage))
}

/// A header, and a line for each record. A namespace needs no quotes, because it is a DNS label.
pub fn csv(records: &[v1::UsageRecord], by_owner: bool) -> String {
    let line = |record: &v1::UsageRecord| {
        let v1::UsageRecord { namespace, start_time, end_time, .. } = record;
        let mark = if spreadsheets_convert(namespace) { "'" } else { "" };
        let amounts = hours(record).map(|hours| format!("{hours:.9}")).join(",");
        let owner = record
            .owner
            .as_ref()
            .map_or_default(|owner| format!(",{},{}", cell(&owner.id), cell(&owner.name)));
        format!("{mark}{namespace},{},{},{amounts}{owner}", time(*start_time), time(*end_time))
    };
    let header = "namespace,start_time,end_time,sandbox_hours,cpu_hours,memory_gib_hours,storage_gib_hours";
    let header = format!("{header}{}", if by_owner { ",owner_id,owner_name" } else { "" });
    std::iter::once(header).chain(records.iter().map(line)).collect::<Vec<_>>().join("\n")
}

/// Any text as a field that a spreadsheet does not evaluate.
fn cell(text: &str) -> String {
    let mark = if !text.is_empty() && spreadsheets_convert(text) { "'" } else { "" };
    format!("\"{mark}{}\"", text.replace('"', "\"\""))
}

/// Whether a spreadsheet may read the name as a formula, a number, a date or a boolean. Quotes do not prevent that.
fn spreadsheets_convert(name: &str) -> bool {
    let (word, rest) = name.split_at(name.find(|c: char| !c.is_ascii_alphabetic()).unwrap_or(name.len()));
    let is_month = word.len() >= 3 && MONTHS.split(' ').any(|month| month.starts_with(word));
    let is_date = is_month && rest.contains(|c: char| c.is_ascii_digit());
    word.is_empty() || is_date || ["true", "false", "nan", "inf", "infinity"].contains(&name)
}

fn hours(record: &v1::UsageRecord) -> [f64; 4] {
    let memory = record.memory_byte_seconds / GIB;
    let storage = record.storage_byte_seconds / GIB;
    [record.sandbox_seconds, record.cpu_seconds, memory, storage].map(|seconds| seconds / 3600.0)
}

fn time(nanos: i64) -> String {
    format!("{:.0}", Timestamp::from_nanosecond(nanos.into()).unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_names_that_look_like_values_are_marked() {
        for name in ["007", "1e5", "1-2", "2pm", "1-mar", "mar-1", "sept2", "june-2030", "true", "=a1", "-a"]
        {
            assert!(spreadsheets_convert(name), "{name}");
        }
        for name in ["team-1", "marketing-1", "may", "e5", "true-north"] {
            assert!(!spreadsheets_convert(name), "{name}");
        }
    }
}
