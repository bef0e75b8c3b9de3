//! A service's log for the bundle. Pure.
//!
//! Users' data appears in the audit log, in spans and in the fields of events. An event keeps its time, level, source and
//! message, and the fields that describe the cluster itself.

use std::fmt::Write as _;

use serde_json::{Map, Value};

const LEVELS: [&str; 3] = ["INFO", "WARN", "ERROR"];
/// The fields that only the cluster or its operator fills in.
const CLUSTER_FIELDS: [&str; 16] = [
    "address",
    "agent",
    "agent_id",
    "cluster",
    "cluster_id",
    "generation",
    "leader",
    "member",
    "node",
    "node_id",
    "peer",
    "revision",
    "sandbox_id",
    "server",
    "term",
    "version",
];
/// The sources whose errors are about Raft, disks, certificates and connections, and quote no request or workload.
const CLUSTER_SOURCES: [&str; 9] = [
    "openraft",
    "sandkeeper_agent_core::session",
    "sandkeeper_control::",
    "sandkeeper_control_consensus",
    "sandkeeper_control_log",
    "sandkeeper_control_maintenance",
    "sandkeeper_daemons",
    "sandkeeper_enrolment",
    "sandkeeper_transport",
];

/// One line of the log.
struct Event {
    time: String,
    level: String,
    source: String,
    message: String,
    fields: Vec<(String, String)>,
}

pub fn without_users_data(log: &str) -> String {
    let mut kept = String::new();
    for line in log.lines() {
        let event = if line.starts_with('{') { Event::from_json(line) } else { Event::from_text(line) };
        match event {
            Some(event) if event.source == "audit" || !LEVELS.contains(&event.level.as_str()) => {}
            Some(event) => kept += &event.into_safe_line(),
            // The reason why a service has not started or has stopped.
            None if line.starts_with("error: ") => kept.extend([line, "\n"]),
            None => {}
        }
    }
    kept
}

impl Event {
    /// Parses `TIME LEVEL [SPAN{FIELDS}:]… SOURCE: MESSAGE [KEY=VALUE]…`.
    fn from_text(line: &str) -> Option<Self> {
        let (time, rest) =
            line.split_once(' ').filter(|(time, _)| time.parse::<jiff::Timestamp>().is_ok())?;
        let (level, rest) = rest.trim_start().split_once(' ')?;
        let is_source = |word: &&str| {
            let is_path = word.chars().all(|c| c.is_ascii_alphanumeric() || "_:".contains(c));
            is_path
                && word.ends_with(':')
                && ["sandkeeper", "openraft", "audit:"].iter().any(|start| word.starts_with(start))
        };
        let mut words = rest.split(' ').skip_while(|word| !is_source(word));
        let source = words.next()?.trim_end_matches(':');
        let mut message = Vec::new();
        let mut fields: Vec<(String, String)> = Vec::new();
        for word in words {
            let is_key =
                |key: &str| !key.is_empty() && key.chars().all(|c| c.is_ascii_lowercase() || c == '_');
            match (word.split_once('=').filter(|(key, _)| is_key(key)), fields.last_mut()) {
                (Some((key, value)), _) => fields.push((key.to_owned(), value.to_owned())),
                (None, Some((_, value))) => value.extend([" ", word]),
                (None, None) => message.push(word),
            }
        }
        Some(Self {
            time: time.into(),
            level: level.into(),
            source: source.into(),
            message: message.join(" "),
            fields,
        })
    }

    fn from_json(line: &str) -> Option<Self> {
        let mut object: Map<String, Value> = serde_json::from_str(line).ok()?;
        let mut take = |key: &str| object.remove(key).and_then(|value| Some(value.as_str()?.to_owned()));
        let time = take("timestamp")?;
        let level = take("level")?;
        let source = take("target")?;
        let message = take("message").unwrap_or_default();
        let fields = object.into_iter().filter(|(_, value)| !value.is_object() && !value.is_array());
        Some(Self {
            time,
            level,
            source,
            message,
            fields: fields.map(|(key, value)| (key, value.to_string())).collect(),
        })
    }

    fn into_safe_line(self) -> String {
        let Self { time, level, source, mut message, fields } = self;
        let is_about_cluster = CLUSTER_SOURCES.iter().any(|start| source.starts_with(start));
        if !is_about_cluster && let Some(end) = message.find([':', ';', '"', '`']) {
            // A cause or a quotation follows.
            message.replace_range(end.., " …");
        }
        let mut line = format!("{time} {level:5} {source}: {message}");
        let mut has_free_text = false;
        for (key, value) in fields {
            // In a text log, what looks like a field may be part of the free text before it.
            let is_safe = is_about_cluster
                || (!has_free_text && CLUSTER_FIELDS.contains(&key.as_str()) && !value.contains(' '));
            if is_safe {
                let _ = write!(line, " {key}={value}");
            } else if !has_free_text {
                let _ = write!(line, " {key}=…");
                has_free_text = true;
            }
        }
        line + "\n"
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_describes_the_cluster_is_kept() {
        let log = [
            "T  INFO audit: principal=\"MARK\" method=\"Exec\"",
            "T DEBUG sandkeeper_control_consensus::raft: entry MARK",
            "T  WARN sandbox{name=MARK}: sandkeeper_agent_core::run: cannot start agent=m1 error=no MARK node=MARK",
            "T  WARN sandkeeper_agent_images::pull: pulling without a login: MARK",
            r#"{"timestamp":"T","level":"WARN","target":"sandkeeper_gateway","message":"failed","path":"/MARK","span":{"a":"MARK"}}"#,
            "T ERROR sandkeeper_control_log::storage: cannot write error=No space left on device",
            "the output of a program, MARK",
            "error: cannot use the TLS directory",
        ];
        let kept = without_users_data(&log.join("\n").replace("T ", "2027-01-05T10:00:00.000000Z "));
        assert!(!kept.contains("MARK"), "{kept}");
        for part in [
            "cannot start agent=m1 error=…",
            "without a login",
            "failed path=…",
            "No space left on device",
            "TLS directory",
        ] {
            assert!(kept.contains(part), "{part}: {kept}");
        }
    }
}
