//! Tokens that `dev` and `setup` keep in files between their runs.

use std::path::Path;

use anyhow::Error;
use sandkeeper_cli_base::error::CliError;
use sandkeeper_client::{Client, Code, v1};
use sandkeeper_pki::files;

/// The token that an earlier run wrote to `file` if it still works, so that other shells keep working. Otherwise a new one.
pub async fn kept_token(
    admin: &Client,
    dir: &Path,
    file: &str,
    request: v1::CreateTokenRequest,
) -> Result<String, CliError> {
    if let Some(kept) = working_token(admin, dir, file).await? {
        return Ok(kept);
    }
    replaced_token(admin, dir, file, request).await
}

/// A new token, which is written to `file`. It replaces any token of the same name.
pub async fn replaced_token(
    admin: &Client,
    dir: &Path,
    file: &str,
    request: v1::CreateTokenRequest,
) -> Result<String, CliError> {
    revoke_if_there(admin, &request.name).await?;
    new_token(admin, dir, file, request).await
}

/// The token in `file`, if the cluster accepts it.
pub(crate) async fn working_token(
    admin: &Client,
    dir: &Path,
    file: &str,
) -> Result<Option<String>, CliError> {
    let Some(kept) = files::read_optional(dir, file).map_err(Error::new)? else { return Ok(None) };
    let Ok(client) = admin.with_token(&kept) else { return Ok(None) };
    match client.who_am_i().await {
        Ok(_) => Ok(Some(kept)),
        Err(error) if error.code() == Some(Code::Unauthenticated) => Ok(None),
        Err(error) => Err(error.into()),
    }
}

/// Creates a token, and writes it to `file`.
pub(crate) async fn new_token(
    admin: &Client,
    dir: &Path,
    file: &str,
    request: v1::CreateTokenRequest,
) -> Result<String, CliError> {
    let token = admin.create_token(request).await?.token;
    files::write(dir, file, &token).map_err(Error::new)?;
    Ok(token)
}

/// Revokes the token of this name, which need not exist.
pub(crate) async fn revoke_if_there(admin: &Client, name: &str) -> Result<(), CliError> {
    match admin.revoke_token(v1::RevokeTokenRequest { name: name.to_owned(), ..Default::default() }).await {
        Err(error) if error.code() != Some(Code::NotFound) => Err(error.into()),
        _ => Ok(()),
    }
}
