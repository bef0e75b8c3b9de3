//! A service's settings for the bundle. Pure.

use std::net::SocketAddr;

use toml::{Table, Value};

use super::super::probe::{ProbeError, Probed};

const REDACTED: &str = "<redacted>";
/// A setting with one of these words in its name holds a secret, unless it names a file.
const SECRET_WORDS: [&str; 6] = ["token", "secret", "password", "key", "header", "credential"];
/// The settings that name the namespaces and the paths of users.
const USERS_SETTINGS: [&str; 2] = ["host_dir", "host_dirs"];

/// Parsing drops the comments, in which an operator may have kept anything.
pub fn parse(text: &str) -> Probed<Table> {
    // The error's own text would quote the line.
    text.parse().map_err(|_| ProbeError::new("the file is not valid TOML"))
}

pub fn metrics_address(settings: &Table) -> Option<SocketAddr> {
    ["listen_http", "listen_metrics"].into_iter().find_map(|key| settings.get(key)?.as_str()?.parse().ok())
}

pub fn without_secrets(mut settings: Table) -> String {
    redact_table(&mut settings);
    settings.to_string()
}

fn redact_table(table: &mut Table) {
    for (name, value) in table {
        let name = name.to_lowercase().replace('-', "_");
        let is_secret = SECRET_WORDS.iter().any(|word| name.contains(word)) && !name.ends_with("_file");
        if is_secret || USERS_SETTINGS.contains(&name.as_str()) {
            *value = REDACTED.into();
        }
        redact_value(value);
    }
}

fn redact_value(value: &mut Value) {
    match value {
        Value::Table(table) => redact_table(table),
        Value::Array(values) => values.iter_mut().for_each(redact_value),
        // A login precedes the host, also in an address without a scheme.
        Value::String(text) => {
            if let Some((_, host)) = text.rsplit_once('@') {
                *text = format!("{REDACTED}@{host}");
            }
        }
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_secrets_and_comments_are_lost() {
        let text = "# MARK\nslots = 4\njoin-token = 'MARK'\ntoken_file = 'a.token'\nnetwork_proxy = 'http://me:MARK@proxy:3128'\n\
            host_dirs = ['MARK=/srv']\n[otlp]\nheaders = {authorization = 'MARK'}\nendpoints = ['me:MARK@collector']";
        let kept = without_secrets(parse(text).unwrap());
        assert!(!kept.contains("MARK"), "{kept}");
        for part in ["slots = 4", "a.token", "proxy:3128", "collector"] {
            assert!(kept.contains(part), "{part}: {kept}");
        }
        assert!(!parse("password = MARK").unwrap_err().to_string().contains("MARK"));
    }
}
