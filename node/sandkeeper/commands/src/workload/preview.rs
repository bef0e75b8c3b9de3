//! `sandkeeper preview`. Only a gateway knows its domain and can sign a link, so this command calls its REST API.

use std::net::IpAddr;
use std::time::Duration;

use anyhow::{Context as _, anyhow};
use clap::Args;
use reqwest::header::CONTENT_TYPE;
use reqwest::redirect::Policy;
use reqwest::{Certificate, Url};
use sandkeeper_cli_base::context::{Context, Globals};
use sandkeeper_cli_base::credentials::Credentials;
use sandkeeper_cli_base::error::CliError;
use sandkeeper_cli_base::{output, parse};
use sandkeeper_client::DEFAULT_DEADLINE;
use serde::{Deserialize, Serialize};

use crate::target;

/// The largest response of a gateway.
const MAX_BYTES: usize = 1 << 20;

/// Print the link that opens a sandbox's port in a browser
///
/// The link has a token for all ports of the sandbox, which works until the token that has obtained it is revoked or expires.
///
/// The command asks the gateway at --gateway, with your token or else with E2B_API_KEY. Without that option or a context
/// that has a gateway, it uses E2B_API_URL and E2B_API_KEY, which `dev` and `setup` write to a file of variables.
///
/// If a development server refuses the link's host, run `sandkeeper update NAME --preview-host localhost`.
#[derive(Args, Debug)]
#[command(after_help = "Examples:\n  sandkeeper preview web 5173\n  \
    sandkeeper preview web 8888 --gateway https://sandboxes.example.com:8443")]
pub struct PreviewArgs {
    /// Sandbox name or ID
    #[arg(value_name = "NAME")]
    name: String,
    /// Port inside the sandbox
    #[arg(value_name = "PORT", value_parser = parse::port)]
    port: i32,
    /// Address of a gateway [default: that of `login --gateway`, or E2B_API_URL]
    #[arg(long, value_name = "URL", env = "SANDKEEPER_GATEWAY", hide_env_values = true, value_parser = parse::gateway_url)]
    gateway: Option<Url>,
}

/// The gateway's response, as it is printed.
#[derive(Deserialize, Serialize)]
struct Preview {
    url: Option<String>,
    token: String,
}

#[derive(Deserialize)]
struct Refusal {
    message: String,
}

/// A gateway, and the token for it.
struct Access {
    url: Url,
    token: String,
}

/// Prints the link.
pub async fn run(args: &PreviewArgs, context: &Context) -> Result<(), CliError> {
    let credentials = &context.globals().credentials;
    let access = access(args, context.globals())?;
    let target = target::named(&args.name, context).await?;
    let sandbox = context.client.get(target, context.read()).await?.sandbox.unwrap_or_default();
    let client = client(credentials, context.chosen_deadline().unwrap_or(DEFAULT_DEADLINE))?;
    let gateway = access.url.origin().ascii_serialization();
    if exposes_token(&access.url) {
        output::warning(&format!(
            "the token is sent to {gateway} without TLS, so others on the network can read it; use an https:// address"
        ));
    }
    let preview = request(&client, access, &sandbox.sandbox_id, args.port)
        .await
        .with_context(|| format!("cannot get the link from the gateway at {gateway}"))?;
    match &preview.url {
        None => {
            Err(anyhow!("the gateway at {gateway} has no domain for previews; start it with --domain").into())
        }
        Some(url) if context.output.is_table() => output::text(url),
        Some(_) => context.output.value(&preview),
    }
}

fn exposes_token(gateway: &Url) -> bool {
    let host = gateway.host_str().unwrap_or_default().trim_matches(['[', ']']);
    let is_loopback = host == "localhost" || host.parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback());
    gateway.scheme() == "http" && !is_loopback
}

/// `E2B_API_URL` may name another provider, so it never gets the command line's token. A context's token goes only to
/// the context's gateway.
fn access(args: &PreviewArgs, globals: &Globals) -> Result<Access, CliError> {
    let variable = |name| std::env::var(name).ok().filter(|value| !value.is_empty());
    let usage = |message: &str| CliError::Usage(message.to_owned());
    let key = variable("E2B_API_KEY");
    let saved = globals.saved_gateway.as_deref().map(parse::gateway_url).transpose();
    let saved = saved.map_err(|why| usage(&format!("the context has an invalid gateway: {why}")))?;
    if let Some(url) = args.gateway.as_ref().or(saved.as_ref()) {
        let may_send = !globals.credentials.is_saved || Some(url) == saved.as_ref();
        let token = globals.credentials.clone().load_token()?.filter(|_| may_send).or(key);
        let token = token.ok_or_else(|| {
            usage("a gateway needs a token; set --token-file or E2B_API_KEY, or run `sandkeeper login --gateway URL`")
        })?;
        return Ok(Access { url: url.clone(), token });
    }
    let (url, token) = variable("E2B_API_URL").zip(key).ok_or_else(|| {
        usage(
            "no gateway is known; set --gateway or SANDKEEPER_GATEWAY, or export E2B_API_URL and E2B_API_KEY as \
             `sandkeeper dev` prints them",
        )
    })?;
    let url = parse::gateway_url(&url).map_err(|why| usage(&format!("invalid E2B_API_URL: {why}")))?;
    Ok(Access { url, token })
}

/// Builds an HTTP client that trusts the system's CAs and the cluster's. It follows no redirects, which could take the
/// token elsewhere.
fn client(credentials: &Credentials, deadline: Duration) -> Result<reqwest::Client, CliError> {
    let mut builder = reqwest::Client::builder().redirect(Policy::none()).no_proxy().timeout(deadline);
    if let Some(pem) = credentials.clone().load_ca()? {
        builder =
            builder.tls_certs_merge(Certificate::from_pem_bundle(pem.as_bytes()).context("invalid CA")?);
    }
    Ok(builder.build().context("cannot set up HTTPS")?)
}

async fn request(
    client: &reqwest::Client,
    access: Access,
    sandbox_id: &str,
    port: i32,
) -> anyhow::Result<Preview> {
    let url = access.url.join(&format!("/v1/sandboxes/{sandbox_id}/preview"))?;
    let request = client.post(url).bearer_auth(access.token.trim()).header(CONTENT_TYPE, "application/json");
    let sent = request.body(serde_json::json!({ "port": port }).to_string()).send().await;
    let mut response = sent.map_err(reqwest::Error::without_url)?;
    let mut body = Vec::new();
    while body.len() < MAX_BYTES
        && let Some(chunk) = response.chunk().await?
    {
        body.extend_from_slice(&chunk);
    }
    let status = response.status();
    let unknown = || anyhow!("its response ({status}) is not that of a gateway; check --gateway");
    if status.is_success() {
        return serde_json::from_slice(&body).map_err(|_| unknown());
    }
    Err(serde_json::from_slice(&body).map_or_else(|_| unknown(), |Refusal { message }| anyhow!(message)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_plain_http_beyond_loopback_exposes_the_token() {
        let exposes = |url: &str| exposes_token(&Url::parse(url).unwrap());
        assert!(exposes("http://gateway.test:7603") && exposes("http://192.0.2.1"));
        for safe in ["https://gateway.test", "http://localhost:7603", "http://127.0.0.1", "http://[::1]:7603"]
        {
            assert!(!exposes(safe), "{safe}");
        }
    }
}
