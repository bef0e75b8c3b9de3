//! `sandkeeper cluster secure`, and what `cluster status` reports about security.

use std::collections::BTreeMap;
use std::time::Duration;

use clap::Args;
use sandkeeper_cli_base::context::Context;
use sandkeeper_cli_base::credentials::is_token;
use sandkeeper_cli_base::error::CliError;
use sandkeeper_cli_base::human;
use sandkeeper_cli_base::output::note;
use sandkeeper_client::v1;

use super::health::Status;
use crate::nodes::problem::{Kind, Problem};

/// A certificate that expires within this time gets a warning.
const EXPIRY_WARNING: Duration = Duration::from_hours(7 * 24);

/// Make an open cluster require TLS and credentials
///
/// This cannot be undone. First restart the control nodes one at a time with --tls-dir, give the agents certificates,
/// and move the clients to TLS and tokens. Run this command over TLS, with an admin's certificate or with an admin
/// token that you keep.
///
/// Anybody could create tokens while the cluster was open, so all tokens that you do not name are revoked. All SSH keys
/// are removed, and the gateways get a new SSH host key.
#[derive(Args, Debug)]
#[command(after_help = "Examples:\n  \
    sandkeeper cluster secure --ca-file admin/ca.crt --cert-file admin/tls.crt --key-file admin/tls.key\n  \
    sandkeeper cluster secure --keep-token ops --keep-token ci")]
pub struct SecureArgs {
    /// Keep the token with this name; repeatable
    #[arg(long = "keep-token", value_name = "NAME", value_delimiter = ',')]
    keep_tokens: Vec<String>,
    /// Proceed even if agents are connected without a certificate, and disconnect them
    #[arg(long)]
    force: bool,
}

/// Secures the cluster, and prints which tokens that revoked.
pub async fn secure(
    SecureArgs { keep_tokens, force }: SecureArgs,
    context: &Context,
) -> Result<(), CliError> {
    if keep_tokens.iter().any(|name| is_token(name)) {
        let message = "--keep-token expects a token's name, but got a secret; see `sandkeeper token list`";
        return Err(CliError::Usage(message.to_owned()));
    }
    let ssh_keys = async || {
        let listed = context.client.list_ssh_keys(v1::ListSshKeysRequest::default()).await;
        listed.map(|listed| listed.keys.len()).ok()
    };
    let before = ssh_keys().await.unwrap_or(0);
    let response = context.client.secure_cluster(v1::SecureClusterRequest { keep_tokens, force }).await?;
    if before > 0 && ssh_keys().await.is_some_and(|after| after < before) {
        note(format!("SSH keys removed: {before}. Add those that you trust with `sandkeeper ssh-key add`."));
    }
    context.output.response(&response, |response| match response.revoked_tokens.as_slice() {
        [] => "The cluster is secured.".to_owned(),
        names => format!("The cluster is secured. Revoked tokens: {}", names.join(", ")),
    })
}

/// `secured`, `open`, or `open+tls` for a node that has a certificate and also accepts plain text.
pub fn mode(status: &v1::GetStatusResponse) -> &'static str {
    match (status.secured, status.certificate_expire_time) {
        (true, _) => "secured",
        (false, 0) => "open",
        (false, _) => "open+tls",
    }
}

/// The security warnings about these nodes. `now` is in Unix nanoseconds.
pub fn warnings(nodes: &[Status], now: i64) -> Vec<Problem> {
    let mut warnings = Vec::new();
    let mut exposed = Vec::new();
    let mut keys = BTreeMap::<_, Vec<_>>::new();
    for (name, status) in
        nodes.iter().filter_map(|node| Some((node.name.as_str(), node.result.as_ref().ok()?)))
    {
        exposed.extend(status.exposed.then_some(name));
        keys.entry(status.secrets_key_id.as_str()).or_default().push(name);
        warnings.extend(expiry(name, status.certificate_expire_time, now));
        if status.certificate_expire_time != 0 && !status.unauthenticated_agents.is_empty() {
            let message = format!(
                "agents are connected to {name} without a certificate, from {}. Restart them with --tls-dir before \
                 you run `sandkeeper cluster secure`.",
                status.unauthenticated_agents.join(", ")
            );
            warnings.push(Problem::for_node(Kind::AgentsWithoutCertificate, name, message));
        }
    }
    if !exposed.is_empty() {
        let message = format!(
            "the cluster is open, and listens beyond loopback on {}. Anybody who reaches it can run programs on every \
             agent. See `sandkeeper cluster secure --help`.",
            exposed.join(", ")
        );
        warnings.push(Problem::for_cluster(Kind::Exposed, message));
    }
    if keys.len() > 1 {
        let group = |(key, names): (&str, Vec<&str>)| {
            format!("{} on {}", if key.is_empty() { "none" } else { key }, names.join(", "))
        };
        let message = format!(
            "the control nodes have different secrets keys: {}. A sandbox with secrets may fail to start. Give every \
             node the same secrets.key.",
            keys.into_iter().map(group).collect::<Vec<_>>().join("; ")
        );
        warnings.push(Problem::for_cluster(Kind::SecretsKeysDiffer, message));
    }
    warnings
}

fn expiry(name: &str, expire_time: i64, now: i64) -> Option<Problem> {
    let when = match u64::try_from(expire_time.saturating_sub(now)).map(Duration::from_nanos) {
        _ if expire_time == 0 => return None,
        Ok(left) if left > EXPIRY_WARNING => return None,
        Ok(left) => format!("expires in {}", human::duration(left)),
        Err(_) => format!("expired at {}", human::moment(expire_time)),
    };
    let message = format!("the certificate of {name} {when}. Replace tls.crt and tls.key in its --tls-dir.");
    Some(Problem::for_node(Kind::CertificateExpiring, name, message))
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY: i64 = 86_400_000_000_000;

    fn node(name: &str, expires_on_day: i64, key: &str, exposed: bool) -> Status {
        let status = v1::GetStatusResponse {
            certificate_expire_time: expires_on_day * DAY,
            secrets_key_id: key.into(),
            exposed,
            ..Default::default()
        };
        Status { server: String::new(), name: name.into(), result: Ok(status) }
    }

    #[test]
    fn exposure_expiry_and_different_keys_are_reported() {
        assert!(warnings(&[node("n1", 90, "k1", false), node("n2", 0, "k1", false)], 10 * DAY).is_empty());
        let nodes = [node("n1", 12, "k1", false), node("n2", 9, "k1", false), node("n3", 0, "", true)];
        let messages: Vec<_> =
            warnings(&nodes, 10 * DAY).into_iter().map(|warning| warning.message).collect();
        let expected =
            ["n1 expires in 2d", "n2 expired at 1970-01-10", "loopback on n3.", "none on n3; k1 on n1, n2"];
        assert_eq!(messages.len(), expected.len(), "{messages:#?}");
        for (message, part) in messages.iter().zip(expected) {
            assert!(message.contains(part), "{message}");
        }
    }
}
