//! Obtains a JWT, and exchanges it for a login.

use std::env;
use std::path::{self, Path};

use anyhow::anyhow;
use clap::Args;
use sandkeeper_cli_base::context::{Context, Globals};
use sandkeeper_cli_base::contexts::{SavedLogin, SavedSession};
use sandkeeper_cli_base::error::CliError;
use sandkeeper_cli_base::output::{note, warning};
use sandkeeper_client::{Code, JwtLogin, v1};
use sandkeeper_oidc::{Flows, Tokens};

use super::callback::Callback;

/// How to sign in with an identity provider.
#[derive(Args, Debug)]
pub(super) struct SignInArgs {
    /// Sign in with this issuer [default: the only one, or that of the context]
    #[arg(long, value_name = "NAME")]
    issuer: Option<String>,
    /// Print a code to enter on any device, instead of opening a browser [default: on a machine without a display]
    #[arg(long)]
    device_code: bool,
    /// Receive the browser's redirect at this port of 127.0.0.1, for a provider that demands one [default: any]
    #[arg(long, value_name = "PORT", conflicts_with = "device_code")]
    callback_port: Option<u16>,
}

impl SignInArgs {
    /// Whether a flag asks for a sign-in.
    pub(super) fn is_requested(&self) -> bool {
        self.issuer.is_some() || self.device_code || self.callback_port.is_some()
    }
}

/// The provider to sign in with. None: the cluster has none. `earlier` names that of the context.
pub(super) async fn choose_provider(
    globals: &Globals,
    args: &SignInArgs,
    earlier: Option<&str>,
) -> Result<Option<v1::Provider>, CliError> {
    let providers = match Context::new(globals.clone())?.client.list_providers().await {
        Err(error) if error.code() == Some(Code::Unimplemented) => return Ok(None),
        listed => listed?.providers,
    };
    let named = |name: &str| providers.iter().find(|provider| provider.name == name);
    let chosen = match (&args.issuer, providers.as_slice()) {
        (_, []) => return Ok(None),
        (Some(name), _) => named(name),
        (None, [only]) => Some(only),
        (None, _) => earlier.and_then(named),
    };
    let names: Vec<_> = providers.iter().map(|provider| provider.name.as_str()).collect();
    let unknown =
        || CliError::Usage(format!("choose an identity provider with --issuer: {}", names.join(", ")));
    chosen.cloned().map(Some).ok_or_else(unknown)
}

/// Signs a person in, and puts the login into `globals`.
pub(super) async fn with_provider(
    globals: &mut Globals,
    args: &SignInArgs,
    provider: v1::Provider,
    namespace: String,
) -> Result<(), CliError> {
    let flows = Flows::discover(&provider).await.map_err(anyhow::Error::from)?;
    let prefers_code = args.callback_port.is_none() && !has_browser() && flows.has_device_codes();
    let Tokens { id_token, refresh_token, .. } = if args.device_code || prefers_code {
        with_device_code(&flows).await?
    } else {
        with_browser(&flows, args.callback_port.unwrap_or(0)).await?
    };
    let login = exchange(globals, id_token, namespace).await?;
    let v1::Provider { url, client_id, ca, .. } = provider;
    login.session = refresh_token.map(|refresh_token| SavedSession { url, client_id, ca, refresh_token });
    if login.session.is_none() {
        warning(
            "the identity provider sent no refresh token, so you must sign in again when this login expires",
        );
    }
    Ok(())
}

/// Signs a program in, and puts the login into `globals`.
pub(super) async fn with_jwt_file(
    globals: &mut Globals,
    file: &Path,
    namespace: String,
) -> Result<(), CliError> {
    let jwt = JwtLogin::read_jwt(file).await?;
    exchange(globals, jwt, namespace).await?.jwt_file = Some(path::absolute(file)?);
    Ok(())
}

async fn exchange(
    globals: &mut Globals,
    jwt: String,
    namespace: String,
) -> Result<&mut SavedLogin, CliError> {
    let context = Context::new(globals.clone())?;
    let request = v1::SignInRequest { jwt, namespace, ..Default::default() };
    let response = context.client.sign_in(request).await.map_err(CliError::of_sign_in)?;
    let login = SavedLogin::new(&response);
    globals.credentials.set_token(response.token);
    Ok(globals.credentials.login.insert(login))
}

/// Whether a browser on this machine would appear in front of the user.
fn has_browser() -> bool {
    let is_set = |name| env::var_os(name).is_some_and(|value| !value.is_empty());
    let has_display = !cfg!(target_os = "linux")
        || ["DISPLAY", "WAYLAND_DISPLAY", "WSL_DISTRO_NAME"].into_iter().any(is_set);
    is_set("BROWSER") || (has_display && !is_set("SSH_CONNECTION"))
}

async fn with_device_code(flows: &Flows) -> anyhow::Result<Tokens> {
    let authorization = flows.authorize_device().await?;
    note(format!(
        "To sign in, open {} and enter the code {}",
        authorization.url(),
        authorization.user_code()
    ));
    Ok(flows.await_device(&authorization).await?)
}

async fn with_browser(flows: &Flows, port: u16) -> anyhow::Result<Tokens> {
    let callback = Callback::listen(port).await?;
    let redirect_uri = callback.uri();
    let authorization = flows.authorize(&redirect_uri, true)?;
    note(format!("To sign in, continue in your browser. If none opens, visit {}", authorization.url));
    let url = authorization.url.clone();
    let open = move || match env::var("BROWSER").ok().filter(|program| !program.is_empty()) {
        Some(program) => open::with_detached(url, program),
        None => open::that_detached(url),
    };
    if let Err(error) = tokio::task::spawn_blocking(open).await.map_err(|error| anyhow!(error))? {
        warning(&format!("cannot open a browser: {error}"));
    }
    let code = callback.receive_code(&authorization.state).await?;
    Ok(flows.redeem(&code, &authorization.verifier, &redirect_uri).await?)
}
