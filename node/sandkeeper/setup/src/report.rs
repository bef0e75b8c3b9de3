//! The texts for the operator. Pure.

use std::fmt::Write as _;

use sandkeeper_cli_base::redact;
use sandkeeper_client::text::to_e2b_key;

use crate::args;
use crate::choices::Choices;
use crate::facts::Facts;
use crate::layout::{ADMIN, CLIENT_ENV, GATEWAY, HTTPS_PORT, LOCAL_BACKUPS, LOCAL_PROGRAM, PKI, Service};
use crate::member::Member;
use crate::plan::{Action, Plan};

/// What `--dry-run` prints. It has no secrets.
pub fn dry_run(choices: &Choices, facts: &Facts, plan: &Plan) -> String {
    let mut lines =
        vec![format!("Would set up {} at {} as {}:", choices.name, choices.host, choices.role.description())];
    if !facts.has_data && choices.restore.is_none() {
        lines.push(if choices.role.is_first() {
            format!("  create a CA in {PKI}")
        } else {
            format!("  get a certificate from {}", choices.join.join(","))
        });
    }
    if !facts.has_package {
        lines.push(format!("  install this program as {LOCAL_PROGRAM}"));
    }
    for file in &plan.files {
        match file.action {
            Action::Write => {
                lines.push(format!("  write {}", file.path));
                if file.reader.is_some_and(|service| service.settings == file.path) {
                    lines.extend(
                        file.text.lines().skip(1).map(|line| format!("      {}", redact::error(line, &[]))),
                    );
                }
            }
            Action::KeepEdited => lines.push(format!("  keep {}, which has been edited", file.path)),
            Action::Unchanged => {}
        }
    }
    if choices.role.services().contains(&Service::GATEWAY) {
        lines.push(format!("  issue credentials in {ADMIN}, {GATEWAY} and {CLIENT_ENV}"));
    }
    lines
        .extend(choices.role.services().iter().map(|service| format!("  enable and start {}", service.name)));
    if choices.inherits_hardening {
        lines.push("  apply --harden, if the cluster is hardened".to_owned());
    }
    if choices.opens_firewall() {
        lines.push("  open the firewall for the packets of sandboxes, if it drops them".to_owned());
    }
    lines.join("\n")
}

/// The script that points the command line and E2B's SDKs at the cluster.
pub fn client_env(choices: &Choices, api_key: &str) -> String {
    let servers = choices.servers().join(",");
    let gateway = choices.gateway();
    let api_key = to_e2b_key(api_key);
    format!(
        "export SANDKEEPER_SERVERS='{servers}'\n\
         export SANDKEEPER_CA_FILE={ADMIN}/ca.crt\n\
         export SANDKEEPER_CERT_FILE={ADMIN}/tls.crt\n\
         export SANDKEEPER_KEY_FILE={ADMIN}/tls.key\n\
         unset SANDKEEPER_TOKEN SANDKEEPER_TOKEN_FILE\n\
         export E2B_API_KEY={api_key}\n\
         export E2B_API_URL='https://{gateway}'\n\
         export E2B_SANDBOX_URL='https://{gateway}'\n\
         export E2B_VOLUME_API_URL='https://{gateway}'\n\
         export E2B_DOMAIN='{gateway}'\n\
         export SSL_CERT_FILE={ADMIN}/bundle.crt\n\
         export NODE_EXTRA_CA_CERTS={ADMIN}/ca.crt\n"
    )
}

pub fn how_to_connect(choices: &Choices) -> String {
    format!(
        "To use the command line and E2B's SDKs here, run as root:\n  . {CLIENT_ENV}\n  sandkeeper cluster status\n  \
         sandkeeper template install base\n\
         The console and the HTTP API are at https://{}/. Other machines need a token, such as E2B_API_KEY\n\
         from that file, and the CA certificate {ADMIN}/ca.crt.",
        choices.gateway()
    )
}

/// The token is a variable, because other users can see a command's arguments.
pub fn join_command(choices: &Choices, members: &[Member], role: &str, token: &str) -> String {
    let servers: Vec<_> = members.iter().map(|member| member.api.as_str()).collect();
    let harden = if choices.hardened { " --harden" } else { "" };
    let metrics = if choices.exposes_metrics { " --expose-metrics" } else { "" };
    format!(
        "  SANDKEEPER_JOIN_TOKEN={token} sandkeeper setup --join '{}' --role {role}{harden}{metrics}",
        servers.join(",")
    )
}

pub fn lacks_public_certificate(domain: &str) -> String {
    format!(
        "This gateway lacks a public certificate for {domain}, so only clients with the cluster's CA trust it. To give it \
         one, run:\n  install -g sandkeeper-gateway -m 0640 fullchain.pem privkey.pem {GATEWAY}/"
    )
}

/// What remains to do after a restore or a recovery.
pub const CONFIRM: &str = "The old API keys, other tokens and SSH keys are disabled, and the old sandboxes are not started, \
    until you confirm.\nReview what comes back, and then confirm:\n  sandkeeper cluster confirm-restore --dry-run\n  \
    sandkeeper cluster confirm-restore";

/// The flags that all control nodes share.
pub fn shared_flags(choices: &Choices) -> String {
    let port = (choices.gateway_port != HTTPS_PORT).then(|| choices.gateway_port.to_string());
    let backups = choices.backup_store.clone().filter(|url| args::store(LOCAL_BACKUPS).as_ref() != Ok(url));
    let mut flags = String::new();
    for (flag, value) in [
        ("volume-store", &choices.volume_store),
        ("backup-store", &backups),
        ("domain", &choices.domain),
        ("gateway-port", &port),
    ] {
        if let Some(value) = value {
            let _ = write!(flags, " --{flag} '{}'", value.replace('\'', r"'\''"));
        }
    }
    flags
}
