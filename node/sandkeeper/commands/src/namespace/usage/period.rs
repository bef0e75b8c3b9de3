//! The start and the end of a usage report.

use jiff::civil::DateTime;
use jiff::tz::Offset;
use jiff::{SignedDuration, Timestamp};
use sandkeeper_cli_base::parse::ParseError;
use sandkeeper_client::v1;

/// A month, a date, a time or a duration before now. Without an offset, it is in UTC.
pub fn time(text: &str) -> Result<Timestamp, ParseError> {
    time_at(text.trim(), Timestamp::now()).ok_or_else(|| {
        format!(
            "`{text}` is not a time; use a month (2030-01), a date (2030-01-15), an RFC 3339 time \
             (2030-01-15T08:00:00Z) or a duration before now (7d)"
        )
        .into()
    })
}

fn time_at(text: &str, now: Timestamp) -> Option<Timestamp> {
    if text == "now" {
        return Some(now);
    }
    if let Ok(ago) = sandkeeper_client::parse_duration(text.trim_end_matches(" ago")) {
        return now.checked_sub(ago).ok();
    }
    // jiff would ignore a zone name that follows a time without an offset.
    let utc = |text: &str| Offset::UTC.to_timestamp(text.parse().ok().filter(|_| !text.contains('['))?).ok();
    text.parse().ok().or_else(|| utc(text)).or_else(|| utc(&format!("{text}-01")))
}

/// The start of the month in which a period ends. Hours are not kept for a month, so their period is a day.
pub fn default_start(end: Timestamp, step: v1::UsageStep) -> anyhow::Result<Timestamp> {
    let last_day = Offset::UTC.to_datetime(end.checked_sub(SignedDuration::from_nanos(1))?).date();
    let first_day = if step == v1::UsageStep::Hour { last_day } else { last_day.first_of_month() };
    Ok(Offset::UTC.to_timestamp(DateTime::from(first_day))?)
}

/// The nearest time that the API can express. It reads 0 as unset.
pub fn nanos(time: Timestamp) -> i64 {
    i64::try_from(time.as_nanosecond().max(1)).unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_are_in_utc_and_ambiguous_ones_are_rejected() {
        let now = "2030-03-10T12:00:00Z".parse().unwrap();
        for (text, expected) in [
            ("2030-02", "2030-02-01T00:00:00Z"),
            ("2030-02-28", "2030-02-28T00:00:00Z"),
            ("2030-02-28 08:30", "2030-02-28T08:30:00Z"),
            ("2030-02-28T08:30:00+02:00", "2030-02-28T06:30:00Z"),
            ("36h", "2030-03-09T00:00:00Z"),
            ("7 days ago", "2030-03-03T12:00:00Z"),
            ("now", "2030-03-10T12:00:00Z"),
        ] {
            assert_eq!(time_at(text, now).unwrap().to_string(), expected);
        }
        for bad in ["", "7", "2030", "2030-13", "2030-02-30", "01/02/2030", "2030-02-28T08:30[Asia/Tokyo]"] {
            assert_eq!(time_at(bad, now), None, "{bad}");
        }
    }

    #[test]
    fn the_default_period_is_the_month_or_day_of_its_last_moment() {
        let end = time("2030-03").unwrap();
        assert_eq!(default_start(end, v1::UsageStep::Day).unwrap(), time("2030-02").unwrap());
        assert_eq!(default_start(end, v1::UsageStep::Hour).unwrap(), time("2030-02-28").unwrap());
    }
}
