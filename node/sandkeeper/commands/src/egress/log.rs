//! `sandkeeper egress log`.

use clap::Args;
use sandkeeper_cli_base::context::Context;
use sandkeeper_cli_base::error::CliError;
use sandkeeper_cli_base::human;
use sandkeeper_cli_base::output::{self, note};
use sandkeeper_client::v1::{self, EgressOutcome};

use crate::target::Target;

/// Show the connections and DNS queries of a sandbox that were allowed or refused, or have failed
///
/// Only a sandbox with a name or a header in its rules, or a name in its namespace's policy, has a log. Repeats share
/// one row, which has the time of the last. The agent keeps the 512 most recent rows until it or the sandbox restarts.
#[derive(Args, Debug)]
#[command(after_help = "Examples:\n  sandkeeper egress log web\n  \
    sandkeeper egress log web --refused -o json | jq -r '.log.entries[].host'")]
pub struct LogArgs {
    #[command(flatten)]
    target: Target,
    /// Show only what was refused
    #[arg(long)]
    refused: bool,
}

/// Prints the log, and advice on standard error.
pub async fn run(args: &LogArgs, context: &Context) -> Result<(), CliError> {
    let target = args.target.resolve(context).await?;
    let sandbox_args = match &args.target.name {
        Some(name) => context.naming(name),
        None => format!("--id {}", target.sandbox_id),
    };
    let mut log = context.client.egress_log(target).await?.log.unwrap_or_default();
    log.entries.retain(|entry| !args.refused || entry.outcome() == EgressOutcome::Refused);
    let table = rows(&log.entries);
    let notes = notes(&log, &sandbox_args);
    context.output.response(&v1::GetEgressLogResponse { log: Some(log) }, |_| table)?;
    if context.output.is_table() && !notes.is_empty() {
        note(notes.join("\n"));
    }
    Ok(())
}

/// The sandbox chooses the hosts. [`output::table`] escapes them.
fn rows(entries: &[v1::EgressLogEntry]) -> String {
    if entries.is_empty() {
        return "No entries.".to_owned();
    }
    let row = |entry: &v1::EgressLogEntry| {
        vec![
            human::moment(entry.time),
            entry.outcome().as_str_name().trim_start_matches("EGRESS_OUTCOME_").to_owned(),
            entry.protocol().as_str_name().trim_start_matches("EGRESS_PROTOCOL_").to_owned(),
            match (entry.host.as_str(), entry.port) {
                (host, 0) => human::or_none(host),
                (host, port) if host.contains(':') => format!("[{host}]:{port}"),
                (host, port) => format!("{host}:{port}"),
            },
            entry.count.to_string(),
            human::or_none(&entry.reason),
        ]
    };
    output::table(&["TIME", "OUTCOME", "PROTOCOL", "DESTINATION", "COUNT", "REASON"], entries.iter().map(row))
}

/// No suggested command contains a host from the log, because the sandbox chooses those.
fn notes(log: &v1::EgressLog, sandbox_args: &str) -> Vec<String> {
    let mut notes = Vec::new();
    if log.dropped > 0 {
        notes.push(format!("The log is full; older entries dropped: {}.", log.dropped));
    }
    if !log.recording {
        notes.push(
            "This sandbox's traffic is not logged, because its egress rules have no names and no headers. Rules with \
             only addresses are enforced by the packet filter, which keeps no log."
                .to_owned(),
        );
    } else if log.entries.iter().any(|entry| entry.outcome() == EgressOutcome::Refused) {
        notes.push(format!(
            "To allow more, run `sandkeeper update {sandbox_args} --egress-allow LIST`. LIST replaces the list that \
             `sandkeeper get {sandbox_args}` shows. Deny rules and the namespace's policy still apply."
        ));
    }
    notes
}

#[cfg(test)]
mod tests {
    use super::*;

    fn refused(protocol: v1::EgressProtocol, host: &str, port: u32) -> v1::EgressLogEntry {
        v1::EgressLogEntry {
            time: 1_700_000_000_000_000_000,
            outcome: EgressOutcome::Refused.into(),
            protocol: protocol.into(),
            host: host.into(),
            port,
            reason: "not allowed".into(),
            count: 2,
        }
    }

    #[test]
    fn a_host_cannot_forge_a_row() {
        let entries = [
            refused(v1::EgressProtocol::Dns, "a\nb.test", 0),
            refused(v1::EgressProtocol::Tls, "b.test", 443),
            refused(v1::EgressProtocol::Tcp, "::1", 22),
        ];
        insta::assert_snapshot!(rows(&entries), @r"
        TIME                       OUTCOME   PROTOCOL   DESTINATION   COUNT   REASON
        2023-11-14 22:13:20.000Z   REFUSED   DNS        a\nb.test     2       not allowed
        2023-11-14 22:13:20.000Z   REFUSED   TLS        b.test:443    2       not allowed
        2023-11-14 22:13:20.000Z   REFUSED   TCP        [::1]:22      2       not allowed
        ");
    }

    #[test]
    fn an_empty_log_is_explained_and_a_refusal_gets_a_hint() {
        let said =
            |recording, entries| notes(&v1::EgressLog { entries, dropped: 0, recording }, "web").concat();
        assert!(said(false, Vec::new()).contains("not logged"));
        assert_eq!(said(true, Vec::new()), "");
        let hint = said(true, vec![refused(v1::EgressProtocol::Dns, "evil.test", 0)]);
        assert!(hint.contains("sandkeeper update web --egress-allow") && !hint.contains("evil"), "{hint}");
    }
}
